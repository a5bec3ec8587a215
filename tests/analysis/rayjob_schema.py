"""JSON schema of the RayJob fields that ``analysis/cluster/rayjob.yaml`` uses. Any other field is an error."""

STRING, INTEGER, BOOLEAN = ({"type": name} for name in ("string", "integer", "boolean"))


def record(*required, **fields):
    return {"type": "object", "properties": fields, "required": list(required), "additionalProperties": False}


def list_of(item):
    return {"type": "array", "items": item}


def map_of(value):
    return {"type": "object", "additionalProperties": value}


QUANTITIES = map_of({"anyOf": [INTEGER, STRING], "pattern": r"^\d+(m|[KMGT]i)?$"})
CONTAINER = record(
    "name",
    name=STRING,
    image=STRING,
    ports=list_of(record("containerPort", containerPort=INTEGER, name=STRING)),
    resources=record(requests=QUANTITIES, limits=QUANTITIES),
)
TOLERATION = record(key=STRING, operator=STRING, effect=STRING)
POD = record(
    spec=record("containers", containers=list_of(CONTAINER), serviceAccountName=STRING, tolerations=list_of(TOLERATION))
)
WORKERS = record(
    "groupName",
    "minReplicas",
    "maxReplicas",
    "template",
    groupName=STRING,
    replicas=INTEGER,
    minReplicas=INTEGER,
    maxReplicas=INTEGER,
    rayStartParams=map_of(STRING),
    template=POD,
)
CLUSTER = record(
    "headGroupSpec",
    rayVersion=STRING,
    authOptions=record(mode={**STRING, "enum": ["disabled", "token"]}),
    headGroupSpec=record("template", rayStartParams=map_of(STRING), template=POD),
    workerGroupSpecs=list_of(WORKERS),
)
RAYJOB = record(
    apiVersion=STRING,
    kind=STRING,
    metadata={"type": "object"},
    spec=record(
        entrypoint=STRING,
        shutdownAfterJobFinishes=BOOLEAN,
        ttlSecondsAfterFinished=INTEGER,
        activeDeadlineSeconds=INTEGER,
        backoffLimit=INTEGER,
        rayClusterSpec=CLUSTER,
    ),
)
