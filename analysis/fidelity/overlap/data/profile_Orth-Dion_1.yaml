forward: 0.046624
backward: 0.089325
optimizer: 0.059541
