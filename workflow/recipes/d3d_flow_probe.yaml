# yaml-language-server: $schema=../schemas/recipe.json
# D3D's flow probes train a decoder to predict flow from a network's features. The network is either frozen or
# fine-tuned.
source: "D3D (Stroud et al. 2020), section 5.2: 100k iterations on 2 GPUs × 6, otherwise S3D-G's hyperparameters (Xie et al. 2018, section 3.2)"
optimizer: {name: sgd, momentum: 0.9, weight_decay: 1.0e-7}   # S3D-G section 3.2; decay: tensorflow/models, s3dg.py
schedule:
  name: step
  # The paper gives no learning rate, so we scale S3D-G's linearly from a batch size of 336 to 12, which gives 0.0036.
  # At the unscaled rate of 0.1, the decoder diverges within 22 steps.
  lr: 0.1
  base_batch_size: 336
  # The papers give no milestones for 100k steps, so we rescale those of S3D-G (60k and 70k of 80k steps).
  milestones: [75000, 87500]
  gamma: 0.1
steps: 100000            # D3D section 5.2
global_batch_size: 12         # 2 GPUs × 6 clips (D3D section 5.2)
micro_batch_size: 6
sampling: {num_frames: 64, stride: 1, resize: [256, 256], crop: 224}   # S3D-G section 3.2
dropout: 0.2
precision: bfloat16
