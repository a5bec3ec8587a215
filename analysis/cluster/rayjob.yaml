# Kubernetes with the KubeRay operator: a cluster is made for one run, and goes when that is over.
#
#   docker build --file analysis/cluster/Dockerfile --tag REGISTRY/simdist:0.11.0 . && docker push REGISTRY/simdist:0.11.0
#   kubectl apply --filename analysis/cluster/rayjob.yaml
#   kubectl logs --follow --selector job-name=simdist-quickstart
#
# For GPUs, build REGISTRY/simdist:0.11.0-gpu with `--build-arg DEVICE=gpu`, move the replicas from the cpu group to the
# gpu group, and add `--set engine.device=cuda` to the entrypoint. The head keeps the CPU image.
#
# Change: the three images, BUCKET, and the service account that may write there.
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: simdist-quickstart
spec:
  # One command, which starts in the image's WORKDIR. KubeRay pastes it unquoted into the submitter pod's shell, so
  # anything after && or ; would run in that pod instead of on the cluster.
  entrypoint: >-
    simdist run quickstart.py --engine ray --ray-address auto --set engine.actors=4
    --out s3://BUCKET/quickstart --resume
  shutdownAfterJobFinishes: true
  ttlSecondsAfterFinished: 600
  activeDeadlineSeconds: 86400
  # Each retry gets a new cluster, and continues from the last checkpoint in the bucket.
  backoffLimit: 5
  rayClusterSpec:
    rayVersion: "2.61.0"
    # a random key for this cluster, made by the operator
    authOptions:
      mode: token
    headGroupSpec:
      rayStartParams:
        # it drives the run, the actors are on the workers
        num-cpus: "0"
      template:
        spec:
          serviceAccountName: simdist
          containers:
            - name: ray-head
              image: registry.example.org/simdist:0.11.0
              ports:
                - {containerPort: 6379, name: gcs-server}
                - {containerPort: 8265, name: dashboard}
                - {containerPort: 10001, name: client}
              resources:
                requests: {cpu: "1", memory: 4Gi}
                limits: {cpu: "2", memory: 4Gi}
    workerGroupSpecs:
      - groupName: cpu
        replicas: 2
        minReplicas: 0
        maxReplicas: 2
        rayStartParams: {}
        template:
          spec:
            containers:
              - name: ray-worker
                image: registry.example.org/simdist:0.11.0
                resources:
                  requests: {cpu: "2", memory: 4Gi}
                  limits: {cpu: "2", memory: 4Gi}
      - groupName: gpu
        replicas: 0
        minReplicas: 0
        maxReplicas: 2
        rayStartParams: {}
        template:
          spec:
            tolerations:
              - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
            containers:
              - name: ray-worker
                image: registry.example.org/simdist:0.11.0-gpu
                resources:
                  requests: {cpu: "2", memory: 12Gi, nvidia.com/gpu: "1"}
                  limits: {cpu: "2", memory: 12Gi, nvidia.com/gpu: "1"}
