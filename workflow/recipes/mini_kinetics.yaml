# yaml-language-server: $schema=../schemas/recipe.json
# S3D-G and its relatives on Mini-Kinetics-200.
source: "S3D-G (Xie et al. 2018), section 3.2"
optimizer: {name: sgd, momentum: 0.9, weight_decay: 1.0e-7}
schedule:
  name: step
  lr: 0.1
  milestones: [60000, 70000]   # 0.01 at 60k, 0.001 at 70k
  gamma: 0.1
steps: 80000
global_batch_size: 336        # 56 GPUs × 6 clips
micro_batch_size: 6
sampling: {num_frames: 64, stride: 1, resize: [256, 256], crop: 224}   # S3D-G section 3.2
dropout: 0.2
precision: bfloat16
