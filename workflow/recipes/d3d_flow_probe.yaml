# yaml-language-server: $schema=../schemas/recipe.json
# D3D's probes: a decoder predicts flow from the features of a frozen network, or the network is trained with it.
source: "D3D (Stroud et al. 2020), section 5.2: 100k iterations on 2 GPUs × 6, otherwise S3D-G's hyperparameters (Xie et al. 2018, section 3.2)"
optimizer: {name: sgd, momentum: 0.9, weight_decay: 1.0e-7}   # S3D-G section 3.2; decay: tensorflow/models, s3dg.py
schedule:
  name: step
  # The paper prints no rate. S3D-G's, which belongs to its 336 clips, in proportion: 0.0036 for these 12. With 0.1 itself
  # a decoder diverges within 22 steps.
  lr: 0.1
  base_batch_size: 336
  # The papers print none for 100k steps; these are S3D-G's 60k and 70k of 80k, in proportion.
  milestones: [75000, 87500]
  gamma: 0.1
steps: 100000            # D3D section 5.2
global_batch_size: 12         # 2 GPUs × 6 clips (D3D section 5.2)
micro_batch_size: 6
sampling: {num_frames: 64, stride: 1, resize: [256, 256], crop: 224}   # S3D-G section 3.2
dropout: 0.2
precision: bfloat16
