forward: 0.039046
backward: 0.086558
optimizer: 0.072009
