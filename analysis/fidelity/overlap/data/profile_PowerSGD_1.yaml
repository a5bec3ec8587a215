forward: 0.045505
backward: 0.081733
optimizer: 0.044285
