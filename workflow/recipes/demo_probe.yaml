# yaml-language-server: $schema=../schemas/recipe.json
source: "Chosen for the synthetic set on two CPU cores: a flow decoder on frozen features."
optimizer: {name: sgd, momentum: 0.9, weight_decay: 1.0e-7, max_grad_norm: 1.0}
schedule: {name: cosine, lr: 0.02, warmup_steps: 20}
steps: 120
global_batch_size: 12
sampling: {num_frames: 8, stride: 2, crop: 56, short_side: [64, 64]}
dropout: 0.0
save_every: 120
