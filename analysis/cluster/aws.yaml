# Amazon EC2: a CPU head that only drives runs, and up to 8 CPU or GPU machines that come and go with the work.
#
#   pip install boto3 s3fs "ray[default]==2.61.0"; aws configure
#   ray get-auth-token --generate                # once; the cluster's key, in ~/.ray/auth_token
#   export RAY_AUTH_MODE=token
#   ray up analysis/cluster/aws.yaml             # from the clone's root, which travels along
#   ray dashboard analysis/cluster/aws.yaml &    # forwards port 8265
#   ray job submit --address http://127.0.0.1:8265 --working-dir scenarios -- \
#       simdist sweep quickstart.py --over optimizer.lr=0.01,0.02,0.04 --over seed=0,1,2 \
#       --ray-address auto --out s3://BUCKET/quickstart
#   ray down analysis/cluster/aws.yaml
#
# For GPUs, submit a run with `--engine ray --set engine.device=cuda --set engine.actors=2`.
#
# Change: region, instance types, max_workers, BUCKET (see README) and each ImageId. Ray's default image, Ubuntu 18.04,
# is too old for torch. Image IDs differ by region; these commands print UBUNTU_24_04_AMI and NVIDIA_UBUNTU_24_04_AMI:
#
#   aws ssm get-parameter --region us-west-2 --query Parameter.Value --output text \
#       --name /aws/service/canonical/ubuntu/server/24.04/stable/current/amd64/hvm/ebs-gp3/ami-id
#   aws ssm get-parameter --region us-west-2 --query Parameter.Value --output text \
#       --name /aws/service/deeplearning/ami/x86_64/base-oss-nvidia-driver-gpu-ubuntu-24.04/latest/ami-id
cluster_name: simdist

max_workers: 8
upscaling_speed: 2.0
idle_timeout_minutes: 10

provider:
  type: aws
  region: us-west-2
  cache_stopped_nodes: false

auth:
  ssh_user: ubuntu

available_node_types:
  head:
    # no CPUs: it drives runs and holds results, points and actors go elsewhere
    resources: {"CPU": 0}
    node_config:
      InstanceType: m7i.large
      ImageId: UBUNTU_24_04_AMI
      BlockDeviceMappings:
        - DeviceName: /dev/sda1
          Ebs: {VolumeSize: 100, VolumeType: gp3}
  cpu:
    min_workers: 0
    max_workers: 8
    resources: {}
    node_config:
      InstanceType: c7i.4xlarge
      ImageId: UBUNTU_24_04_AMI
      # cheap and may be taken away: a run goes on from its last checkpoint, a sweep's point is run again
      InstanceMarketOptions: {MarketType: spot}
      BlockDeviceMappings:
        - DeviceName: /dev/sda1
          Ebs: {VolumeSize: 60, VolumeType: gp3}
  gpu:
    min_workers: 0
    max_workers: 2
    resources: {"CPU": 8, "GPU": 1}
    node_config:
      InstanceType: g6.2xlarge
      ImageId: NVIDIA_UBUNTU_24_04_AMI
      BlockDeviceMappings:
        - DeviceName: /dev/sda1
          Ebs: {VolumeSize: 256, VolumeType: gp3}
head_node_type: head

file_mounts:
  "~/simdist": "."
  "~/.ray/auth_token": "~/.ray/auth_token"
rsync_exclude: ["**/.git", "**/.venv", "**/runs", "**/__pycache__"]
rsync_filter: [".gitignore"]

# one virtual environment with the tested versions; Python must be the same on all machines and on yours
setup_commands:
  - curl -LsSf https://astral.sh/uv/install.sh | sh
  - ~/.local/bin/uv venv --python 3.14 --seed --allow-existing ~/simdist-venv
  # PyPI's torch is the CUDA build; machines without a GPU driver get the much smaller CPU build.
  - >-
    ~/simdist-venv/bin/python -m pip install --quiet --constraint ~/simdist/constraints.txt
    $(command -v nvidia-smi >/dev/null || echo --extra-index-url https://download.pytorch.org/whl/cpu)
    ~/simdist "ray[default]==2.61.0" boto3 s3fs
  # `ray down`, `ray exec` and `ray attach` use the login shell's PATH.
  - >-
    grep -q simdist-venv ~/.bashrc ||
    echo 'export PATH=~/simdist-venv/bin:$PATH RAY_AUTH_MODE=token' >> ~/.bashrc
# Ray's default runs the system's pip, which Ubuntu does not have.
head_setup_commands: []

head_start_ray_commands:
  - RAY_AUTH_MODE=token ~/simdist-venv/bin/ray stop
  - >-
    export PATH=~/simdist-venv/bin:$PATH RAY_AUTH_MODE=token OMP_NUM_THREADS=1 && ulimit -n 65536 &&
    ray start --head --port=6379 --object-manager-port=8076 --autoscaling-config=~/ray_bootstrap_config.yaml
    --disable-usage-stats

worker_start_ray_commands:
  - RAY_AUTH_MODE=token ~/simdist-venv/bin/ray stop
  - >-
    export PATH=~/simdist-venv/bin:$PATH RAY_AUTH_MODE=token OMP_NUM_THREADS=1 && ulimit -n 65536 &&
    ray start --address=$RAY_HEAD_IP:6379 --object-manager-port=8076 --disable-usage-stats
