# yaml-language-server: $schema=../schemas/recipe.json
source: "A linear classifier on frozen features, for two CPU cores (docs/results.md)."
optimizer: {name: adamw, weight_decay: 1.0e-7}
schedule: {name: cosine, lr: 0.03}
steps: 100
global_batch_size: 32
sampling: {num_frames: 16, spacing: segments, crop: 32, resize: [36, 36]}
dropout: 0.0
save_every: 100
