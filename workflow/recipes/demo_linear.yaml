# yaml-language-server: $schema=../schemas/recipe.json
source: "The linear probe of modist_linear.yaml, shortened for the synthetic set on two CPU cores."
optimizer: {name: sgd, momentum: 0.9, nesterov: true, weight_decay: 0.0}
schedule: {name: cosine, lr: 0.1}
steps: 300
global_batch_size: 32
sampling: {num_frames: 8, stride: 2, crop: 56, short_side: [64, 64]}
dropout: 0.0
save_every: 100
