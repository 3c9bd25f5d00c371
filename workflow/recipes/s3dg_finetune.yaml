# yaml-language-server: $schema=../schemas/recipe.json
# Fine-tuning of S3D-G on UCF101 and HMDB51.
source: "S3D-G (Xie et al. 2018), section 5.2: 8 GPUs × 6, 0.01 for 6k steps, 0.001 for 2k"
optimizer: {name: sgd, momentum: 0.9, weight_decay: 1.0e-7}
schedule: {name: step, lr: 0.01, milestones: [6000], gamma: 0.1}
steps: 8000
global_batch_size: 48
micro_batch_size: 6
sampling: {num_frames: 64, stride: 1, resize: [256, 256], crop: 224}   # S3D-G section 3.2
dropout: 0.2
precision: bfloat16
