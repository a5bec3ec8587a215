forward: 0.040361
backward: 0.086568
optimizer: 0.1208
