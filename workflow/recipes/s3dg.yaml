# yaml-language-server: $schema=../schemas/recipe.json
# S3D-G and all networks that its Tables 1, 2 and 4 compare on full Kinetics: I3D, I2D, S3D, both modalities ("other settings are
# the same as the RGB experiments", section 5.1). No step counts are printed for the full set; these are I3D's.
source: "S3D-G (Xie et al. 2018), section 3.2; step counts taken from I3D's RGB stream (google-deepmind/kinetics-i3d, README.md)"
optimizer:
  name: sgd
  momentum: 0.9          # section 3.2
  weight_decay: 1.0e-7   # released code (tensorflow/models, research/slim/nets/s3dg.py)
schedule:
  name: step
  lr: 0.1         # section 3.2
  milestones: [97000, 108000]   # taken from I3D
  gamma: 0.1
steps: 115000            # taken from I3D
global_batch_size: 336        # 56 GPUs × 6 clips (section 3.2)
micro_batch_size: 6      # each GPU normalizes its own 6 clips
sampling: {num_frames: 64, stride: 1, resize: [256, 256], crop: 224}   # section 3.2
dropout: 0.2             # keep probability 0.8 (s3dg.py)
precision: bfloat16
