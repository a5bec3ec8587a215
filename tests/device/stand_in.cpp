// A second device for a CPU build of torch, registered as the PrivateUse1 backend.
//
// Its memory is host memory. Each operator runs the CPU kernel on CPU tensors that alias the arguments, so the values
// are real. Before that, check_arguments() rejects the calls that CUDA would reject.

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Context.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/library.h>

#include <atomic>
#include <set>
#include <string>
#include <utility>
#include <vector>

namespace {

using at::Tensor;
using c10::Device;
using c10::IValue;
using c10::Storage;

const Device kDevice(c10::kPrivateUse1, 0);
const Device kHost(c10::kCPU);

// The order matches `Transfers` in stand_in.py.
enum Counter { kReads, kWrites, kBytesWritten, kNumCounters };
std::atomic<int64_t> counters[kNumCounters];

// -- memory -----------------------------------------------------------------------------------------------------------

// Return a device pointer to the memory of `host`, which it keeps alive.
c10::DataPtr share_with_device(const Storage& host) {
  return {host.mutable_data(), new Storage(host), [](void* kept) { delete static_cast<Storage*>(kept); }, kDevice};
}

struct DeviceAllocator final : c10::Allocator {
  c10::DataPtr allocate(size_t bytes) override {
    return share_with_device(Storage(Storage::use_byte_size_t(), bytes, c10::GetCPUAllocator()));
  }
  void copy_data(void* target, const void* source, size_t bytes) const override {
    default_copy_data(target, source, bytes);
  }
} allocator;

void copy_geometry(const Tensor& target, const Tensor& source) {
  target.unsafeGetTensorImpl()->set_sizes_and_strides(source.sizes(), source.strides(), source.storage_offset());
}

Tensor make_alias(Storage storage, c10::DispatchKey backend, const Tensor& like) {
  Tensor alias = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), backend, like.dtype());
  copy_geometry(alias, like);
  alias._set_conj(like.is_conj());
  alias._set_neg(like.is_neg());
  return alias;
}

// The CPU aliases of one call's device tensors. Tensors that share memory on one side share it on the other.
class HostAliases {
 public:
  Storage to_host(const Storage& storage) {
    for (auto& [device, host] : storages_) {
      if (device.is_alias_of(storage)) return host;
    }
    c10::DataPtr borrowed(storage.mutable_data(), kHost);
    Storage host(Storage::use_byte_size_t(), storage.nbytes(), std::move(borrowed), c10::GetCPUAllocator(), true);
    return storages_.emplace_back(storage, host).second;
  }

  Tensor to_host(const Tensor& x) {
    for (auto& [argument, host] : tensors_) {
      if (argument.is_same(x)) return host;
    }
    Tensor host = x.is_cpu() ? x : make_alias(to_host(x.storage()), c10::DispatchKey::CPU, x);
    return tensors_.emplace_back(x, host).second;
  }

  Tensor to_device(const Tensor& result) {
    for (auto& [argument, host] : tensors_) {
      if (host.is_same(result)) return argument;
    }
    return make_alias(to_device(result.storage()), c10::DispatchKey::PrivateUse1, result);
  }

  // Apply what resize_(), set_() and out= arguments did to the aliases.
  void write_back() {
    for (auto& [device, host] : storages_) {
      if (host.data() == device.data()) continue;
      device.set_data_ptr_noswap(share_with_device(host));
      device.set_nbytes(host.nbytes());
    }
    for (auto& [argument, host] : tensors_) {
      if (argument.is_cpu()) continue;
      Storage storage = to_device(host.storage());
      if (!storage.is_alias_of(argument.storage())) argument.unsafeGetTensorImpl()->set_storage_keep_dtype(storage);
      if (argument.sizes() != host.sizes() || argument.strides() != host.strides() ||
          argument.storage_offset() != host.storage_offset()) {
        copy_geometry(argument, host);
      }
    }
  }

 private:
  Storage to_device(const Storage& storage) {
    for (auto& [device, host] : storages_) {
      if (host.is_alias_of(storage)) return device;
    }
    Storage device(Storage::use_byte_size_t(), storage.nbytes(), share_with_device(storage), &allocator, true);
    return storages_.emplace_back(device, storage).first;
  }

  std::vector<std::pair<Storage, Storage>> storages_;
  std::vector<std::pair<Tensor, Tensor>> tensors_;
};

// -- random numbers ---------------------------------------------------------------------------------------------------

// A generator of the device, which draws the numbers of a CPU generator with the same seed.
struct DeviceGenerator final : c10::GeneratorImpl {
  at::Generator host = at::detail::createCPUGenerator();

  DeviceGenerator() : GeneratorImpl(kDevice, c10::DispatchKeySet(c10::DispatchKey::PrivateUse1)) {}
  void set_current_seed(uint64_t seed) override { host.set_current_seed(seed); }
  uint64_t current_seed() const override { return host.current_seed(); }
  uint64_t seed() override { return host.seed(); }
  void set_offset(uint64_t offset) override { host.set_offset(offset); }
  uint64_t get_offset() const override { return host.get_offset(); }
  void set_state(const c10::TensorImpl& state) override { host.unsafeGetGeneratorImpl()->set_state(state); }
  c10::intrusive_ptr<c10::TensorImpl> get_state() const override { return host.getIntrusivePtr()->get_state(); }
  GeneratorImpl* clone_impl() const override { TORCH_CHECK(false, "the stand-in's generators cannot be cloned"); }
};

// -- operators --------------------------------------------------------------------------------------------------------

// Return `value` with `change` applied to each tensor in it.
template <class Change>
IValue map_tensors(const IValue& value, const Change& change) {
  if (value.isTensor()) return value.toTensor().defined() ? IValue(change(value.toTensor())) : value;
  if (!value.isList()) return value;
  c10::impl::GenericList mapped(value.toList().elementType());
  for (const IValue& item : value.toListRef()) mapped.push_back(map_tensors(item, change));
  return mapped;
}

const std::set<std::string> kIndexing = {"aten::index", "aten::_index_put_impl_"};
// These do not accept a CPU scalar in place of a tensor, as elementwise operators do.
const std::set<std::string> kWithoutScalars = {"aten::cat", "aten::stack", "aten::equal"};
// These wait for the device, because the host needs the result or its size.
const std::set<std::string> kReading = {"aten::_local_scalar_dense", "aten::equal", "aten::nonzero"};
// From the list in the documentation of torch.use_deterministic_algorithms, by name and overload.
const std::set<std::string> kNondeterministic = {
    "aten::median.dim_values", "aten::nanmedian.dim_values", "aten::histc", "aten::put_",
    "aten::_adaptive_avg_pool2d_backward", "aten::grid_sampler_2d_backward"};

void check_arguments(const c10::FunctionSchema& schema, c10::ArrayRef<IValue> values) {
  const std::string& name = schema.name();
  if (name == "aten::copy_") return;
  if (kNondeterministic.count(c10::toString(schema.operator_name()))) at::globalContext().alertNotDeterministic(name);
  if (kIndexing.count(name)) {
    auto dtype = values[0].toTensor().scalar_type();
    TORCH_CHECK(!c10::isBarebonesUnsignedType(dtype), name, " is not implemented for ", dtype);
  }
  for (size_t i = 0; i < values.size(); i++) {
    const c10::Argument& argument = schema.arguments()[i];
    TORCH_CHECK(!values[i].isGenerator() || values[i].toGenerator().device() == kDevice,
                "Expected a generator of the device, but ", name, " got one of the CPU");
    if (kIndexing.count(name) && argument.name() == "indices" && !values[0].toTensor().is_cpu()) continue;
    bool accepts_scalar = !(argument.alias_info() && argument.alias_info()->isWrite()) && !kWithoutScalars.count(name);
    map_tensors(values[i], [&](const Tensor& x) {
      TORCH_CHECK(!x.is_cpu() || (accepts_scalar && x.dim() == 0), "Expected all tensors to be on the same device, ",
                  "but the argument ", argument.name(), " of ", name, " is on the CPU");
      return x;
    });
  }
}

void count_transfers(const std::string& name, c10::ArrayRef<IValue> values) {
  bool copies = name == "aten::copy_";
  if (kReading.count(name) || (copies && values[0].toTensor().is_cpu())) {
    counters[kReads]++;
  } else if (copies && values[1].toTensor().is_cpu()) {
    counters[kWrites]++;
    counters[kBytesWritten] += values[1].toTensor().nbytes();
  }
}

void run_on_host(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const size_t count = op.schema().arguments().size(), first = stack->size() - count;
  check_arguments(op.schema(), torch::jit::last(*stack, count));
  count_transfers(op.schema().name(), torch::jit::last(*stack, count));

  HostAliases aliases;
  for (size_t i = first; i < stack->size(); i++) {
    IValue& value = (*stack)[i];
    if (value.isDevice()) {
      value = kHost;
    } else if (value.isGenerator()) {
      value = at::Generator(value.toGenerator().get<DeviceGenerator>()->host);
    } else if (value.isStorage()) {
      value = aliases.to_host(value.toStorage());
    } else {
      value = map_tensors(value, [&](const Tensor& x) { return aliases.to_host(x); });
    }
  }
  {
    at::AutoDispatchBelowADInplaceOrView below_autograd;
    op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), stack);
  }
  aliases.write_back();
  for (size_t i = first; i < stack->size(); i++) {
    (*stack)[i] = map_tensors((*stack)[i], [&](const Tensor& x) { return aliases.to_device(x); });
  }
}

// The generic kernels of these operators call hooks that a backend would have to implement.
const std::set<std::string> kBackendSpecific = {"aten::copy_", "aten::convolution", "aten::convolution_backward"};

bool needs_kernel(const c10::OperatorHandle& op) {
  const std::string& name = op.operator_name().name;
  if (name.rfind("aten::", 0) != 0 || op.hasKernelForDispatchKey(c10::DispatchKey::CompositeImplicitAutograd)) {
    return false;
  }
  return op.hasKernelForDispatchKey(c10::DispatchKey::CPU) || kBackendSpecific.count(name);
}

// -- runtime: one device with one synchronous stream ------------------------------------------------------------------

struct DeviceGuard final : c10::impl::NoOpDeviceGuardImpl<c10::kPrivateUse1> {
  Device getDevice() const override { return kDevice; }
  Device exchangeDevice(Device) const override { return kDevice; }
  c10::Stream getStream(Device) const noexcept override { return c10::Stream(c10::Stream::DEFAULT, kDevice); }
  c10::Stream getDefaultStream(Device device) const override { return getStream(device); }
  c10::Stream exchangeStream(c10::Stream) const noexcept override { return getStream(kDevice); }
  void record(void**, const c10::Stream&, c10::DeviceIndex, c10::EventFlag) const override {}
  void block(void*, const c10::Stream&) const override {}
  bool queryEvent(void*) const override { return true; }
};

struct Hooks final : at::PrivateUse1HooksInterface {
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(c10::DeviceIndex) const override { return true; }
  at::Generator getNewGenerator(c10::DeviceIndex) const override { return at::make_generator<DeviceGenerator>(); }
};

}  // namespace

// torch keeps the registered objects until the process exits, so they are never freed.
extern "C" void register_backend() {
  c10::SetAllocator(c10::kPrivateUse1, &allocator);
  c10::impl::DeviceGuardImplRegistrar(c10::kPrivateUse1, new DeviceGuard);
  at::RegisterPrivateUse1HooksInterface(new Hooks);
  auto* library = new torch::Library(torch::Library::IMPL, "aten", c10::DispatchKey::PrivateUse1, __FILE__, __LINE__);
  auto& dispatcher = c10::Dispatcher::singleton();
  for (const c10::OperatorName& name : dispatcher.getAllOpNames()) {
    if (needs_kernel(*dispatcher.findOp(name))) {
      library->impl(c10::toString(name).c_str(), torch::CppFunction::makeFromBoxedFunction<&run_on_host>());
    }
  }
}

extern "C" int64_t get_counter(int counter) { return counters[counter]; }
