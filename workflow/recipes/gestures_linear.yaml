# yaml-language-server: $schema=../schemas/recipe.json
source: "The linear probe of modist_linear.yaml, shortened for two CPU cores (docs/results.md)."
optimizer: {name: sgd, momentum: 0.9, nesterov: true, weight_decay: 0.0}
schedule: {name: cosine, lr: 0.1}
steps: 100
global_batch_size: 32
sampling: {num_frames: 16, spacing: segments, crop: 32, resize: [36, 36]}
dropout: 0.0
save_every: 100
