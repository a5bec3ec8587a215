# Machines of your own that you can reach by ssh: no cloud's services are used.
#
#   ray get-auth-token --generate                     # once; the cluster's key, in ~/.ray/auth_token
#   export RAY_AUTH_MODE=token
#   ray up analysis/cluster/on_premise.yaml           # from the clone's root, which travels along
#   ray dashboard analysis/cluster/on_premise.yaml &  # forwards port 8265
#   ray job submit --address http://127.0.0.1:8265 --working-dir scenarios -- \
#       simdist run quickstart.py --engine ray --ray-address auto --out file:///shared/quickstart
#   ray down analysis/cluster/on_premise.yaml
#
# `ray down` stops the head, and the workers exit once they cannot reach it. Ray detects each machine's GPUs, and the
# head needs none; to use them, add `--set engine.device=cuda`.
#
# Change: head_ip, worker_ips and their number, ssh_user. Each machine needs python3.14 with venv, and glibc 2.28.
cluster_name: simdist

provider:
  type: local
  head_ip: 192.0.2.10
  worker_ips: [192.0.2.11, 192.0.2.12]

auth:
  ssh_user: ubuntu

min_workers: 2
max_workers: 2
upscaling_speed: 1.0
idle_timeout_minutes: 5

# the sources and the key, at the same places on every machine
file_mounts:
  "~/simdist": "."
  "~/.ray/auth_token": "~/.ray/auth_token"
rsync_exclude: ["**/.git", "**/.venv", "**/runs", "**/__pycache__"]
rsync_filter: [".gitignore"]

# one virtual environment with the tested versions; Python must be the same on all machines and on yours
setup_commands:
  - python3.14 -m venv ~/simdist-venv
  - >-
    ~/simdist-venv/bin/python -m pip install --quiet --constraint ~/simdist/constraints.txt
    ~/simdist "ray[default]==2.61.0"
  # `ray down`, `ray exec` and `ray attach` use the login shell's PATH.
  - >-
    grep -q simdist-venv ~/.bashrc ||
    echo 'export PATH=~/simdist-venv/bin:$PATH RAY_AUTH_MODE=token' >> ~/.bashrc

head_start_ray_commands:
  - RAY_AUTH_MODE=token ~/simdist-venv/bin/ray stop
  - >-
    export PATH=~/simdist-venv/bin:$PATH RAY_AUTH_MODE=token OMP_NUM_THREADS=1 && ulimit -n 65536 &&
    ray start --head --port=6379 --autoscaling-config=~/ray_bootstrap_config.yaml --disable-usage-stats

worker_start_ray_commands:
  - RAY_AUTH_MODE=token ~/simdist-venv/bin/ray stop
  - >-
    export PATH=~/simdist-venv/bin:$PATH RAY_AUTH_MODE=token OMP_NUM_THREADS=1 && ulimit -n 65536 &&
    ray start --address=$RAY_HEAD_IP:6379 --disable-usage-stats
