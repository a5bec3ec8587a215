# Kubernetes with the KubeRay operator: a cluster is made for one run, and goes when that is over.
#
#   docker build --file analysis/cluster/Dockerfile --tag REGISTRY/simdist:0.2.0 . && docker push REGISTRY/simdist:0.2.0
#   kubectl apply --filename analysis/cluster/rayjob.yaml
#   kubectl logs --follow --selector job-name=simdist-quickstart
#
# Change: the image (twice), BUCKET, and the service account that may write there.
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: simdist-quickstart
spec:
  # the folder of the scenario: it travels to every node
  entrypoint: >-
    cd /simdist/scenarios && simdist run quickstart.py --engine ray --ray-address auto --set engine.actors=4
    --out s3://BUCKET/quickstart
  shutdownAfterJobFinishes: true
  ttlSecondsAfterFinished: 600
  activeDeadlineSeconds: 86400
  backoffLimit: 0
  rayClusterSpec:
    rayVersion: "2.60.0"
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
              image: registry.example.org/simdist:0.2.0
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
        minReplicas: 2
        maxReplicas: 2
        rayStartParams: {}
        template:
          spec:
            containers:
              - name: ray-worker
                image: registry.example.org/simdist:0.2.0
                resources:
                  requests: {cpu: "2", memory: 4Gi}
                  limits: {cpu: "2", memory: 4Gi}
