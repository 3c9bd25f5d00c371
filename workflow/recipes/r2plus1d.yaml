# yaml-language-server: $schema=../schemas/recipe.json
# R(2+1)D and its baselines on Kinetics and Sports-1M, with 16-frame clips. For 8-frame clips, set sampling.num_frames.
# An epoch is 1M clips, or 1,000,000 / 2,048 = 488 steps (VMZ rounds down).
source: "R(2+1)D (Tran et al. 2018), section 4.1; what it does not print: facebookresearch/VMZ"
optimizer:
  name: sgd
  momentum: 0.9
  nesterov: true         # VMZ, c2/tools/train_net.py: MomentumSGDUpdate(momentum=0.9, nesterov=1)
  weight_decay: 1.0e-4   # VMZ, c2/scripts/train_r2plus1d_kinetics.sh
schedule:
  name: step
  # The learning rate warms up for 10 epochs, and is divided by 10 every 10 epochs. The paper does not say whether this
  # count includes the warm-up. We follow VMZ, which decays at epochs 20, 30 and 40 of 45 (pt/vmz/func/opts.py).
  lr: 0.01        # per 32 clips; VMZ multiplies it by the number of GPUs (train_net.py: base_lr, num_gpus)
  base_batch_size: 32
  milestones: [9760, 14640, 19520]   # epochs 20, 30, 40
  gamma: 0.1
  warmup_steps: 4880                 # 10 epochs
  warmup_start_lr: 1.0e-7          # VMZ, pt/vmz/func/train.py: warmup_factor 1e-5
steps: 21960                         # 45 epochs
global_batch_size: 2048       # 64 GPUs (caption of Table 3) × 32 clips (section 4.1)
micro_batch_size: 32
batch_norm_momentum: 0.1 # VMZ: 0.9 in Caffe2's convention
sampling: {num_frames: 16, stride: 1, resize: [128, 171], crop: 112}   # section 4.1
dropout: 0.0             # VMZ, train_net.py: use_dropout 0
precision: bfloat16
