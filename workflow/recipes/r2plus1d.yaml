# yaml-language-server: $schema=../schemas/recipe.json
# R(2+1)D and the networks it is compared with, on Kinetics and Sports-1M, 16-frame clips (8-frame ones: sampling.num_frames 8).
# An epoch is 1M clips: 1,000,000 / 2,048 = 488 steps (VMZ rounds down).
source: "R(2+1)D (Tran et al. 2018), section 4.1; what it does not print: facebookresearch/VMZ"
optimizer:
  name: sgd
  momentum: 0.9
  nesterov: true         # VMZ, c2/tools/train_net.py: MomentumSGDUpdate(momentum=0.9, nesterov=1)
  weight_decay: 1.0e-4   # VMZ, c2/scripts/train_r2plus1d_kinetics.sh
schedule:
  name: step
  # 0.01, divided by 10 every 10 epochs; the first 10 warm up. The paper does not say whether the steps count from the end of
  # the warm-up: as in VMZ (pt/vmz/func/opts.py: epochs 20, 30, 40 of 45), they do, which leaves 5 epochs for the last rate.
  lr: 0.01        # of a GPU's 32 clips: VMZ multiplies it by the number of GPUs (train_net.py: base_lr, num_gpus)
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
