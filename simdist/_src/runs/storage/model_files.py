"""Location of the final model in a run folder, under the names that ``from_pretrained`` of transformers expects."""

MODEL_FOLDER = "model"
WEIGHTS_FILE = "model.safetensors"
WEIGHTS_PATH = f"{MODEL_FOLDER}/{WEIGHTS_FILE}"
#: The weights of a PEFT adapter.
ADAPTER_FILE = "adapter_model.safetensors"
