# yaml-language-server: $schema=../schemas/recipe.json
# The RGB stream of the I3D paper. The I3D models in S3D-G's tables use the recipe s3dg instead.
source: "I3D (Carreira and Zisserman 2017); every number from its release: google-deepmind/kinetics-i3d, README.md"
optimizer: {name: sgd, momentum: 0.9, weight_decay: 1.0e-7}
schedule:
  name: step
  lr: 0.1
  milestones: [97000, 108000]   # 0.01 until 108k, 0.001 until 115k
  gamma: 0.1
steps: 115000
global_batch_size: 384        # 64 replicas × 6 clips
micro_batch_size: 6
sampling: {num_frames: 64, stride: 1, short_side: [256, 256], crop: 224}   # aspect kept, "the smallest dimension is 256"
dropout: 0.5
precision: bfloat16
