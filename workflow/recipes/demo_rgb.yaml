# yaml-language-server: $schema=../schemas/recipe.json
source: "Chosen for the synthetic set on two CPU cores, on the baseline alone and on other synthetic videos."
optimizer: {name: adamw, weight_decay: 1.0e-7}
schedule: {name: cosine, lr: 0.002, warmup_steps: 40}
steps: 300
global_batch_size: 24
batch_norm_momentum: 0.1
precise_bn_batches: 20
sampling: {num_frames: 8, stride: 2, crop: 56, short_side: [64, 64]}
dropout: 0.0
save_every: 100
