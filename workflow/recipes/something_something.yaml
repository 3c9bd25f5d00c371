# yaml-language-server: $schema=../schemas/recipe.json
# S3D-G and its relatives on Something-something.
source: "S3D-G (Xie et al. 2018), section 3.2: 16 GPUs, a rate of 0.1 for 10k steps; of Mini-Kinetics alone it says that the rate falls"
optimizer: {name: sgd, momentum: 0.9, weight_decay: 1.0e-7}
schedule:
  name: step
  lr: 0.1
steps: 10000
global_batch_size: 96         # 16 GPUs × 6 clips
micro_batch_size: 6
sampling: {num_frames: 64, stride: 1, resize: [256, 256], crop: 224}   # S3D-G section 3.2
dropout: 0.2
precision: bfloat16
