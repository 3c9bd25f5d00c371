# yaml-language-server: $schema=../schemas/recipe.json
# The flow stream of the I3D paper, whose schedule restarts once from the initial learning rate. The flow streams of
# S3D-G and D3D use the same recipes as their RGB streams (s3dg and d3d).
source: "I3D (Carreira and Zisserman 2017); every number from its release: google-deepmind/kinetics-i3d, README.md"
optimizer: {name: sgd, momentum: 0.9, weight_decay: 1.0e-7}
schedule:
  name: step
  lr: 0.1
  # 0.1 until 97k, 0.01 until 104.5k, 0.001 until 115k; 0.1 until 140k, 0.01 until 150k, 0.001 until 155k.
  milestones: [97000, 104500, 140000, 150000]
  restarts: [115000]
  gamma: 0.1
steps: 155000
global_batch_size: 384        # 64 replicas × 6 clips
micro_batch_size: 6
sampling: {num_frames: 64, stride: 1, short_side: [256, 256], crop: 224}   # aspect kept, "the smallest dimension is 256"
dropout: 0.5
precision: bfloat16
