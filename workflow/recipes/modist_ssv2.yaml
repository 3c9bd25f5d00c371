# yaml-language-server: $schema=../schemas/recipe.json
# Full fine-tuning on Something-Something V2, with 168,913 / 16 = 10,557 steps per epoch. The paper "mostly follows the
# official implementation" of SlowFast (section 4.3), so unspecified settings come from
# configs/SSv2/SLOWFAST_16x8_R50.yaml in facebookresearch/SlowFast.
source: "MoDist, section 4.3: 16×8, batch 16 over 8 GPUs, 22 epochs, 0.03, ÷ 10 at 14 and 18, warm-up 0.19 epochs from 1e-4; all else: SlowFast's SSv2 configuration"
optimizer:
  name: sgd
  momentum: 0.9
  nesterov: true                 # slowfast/config/defaults.py, SOLVER.NESTEROV
  weight_decay: 1.0e-6
  weight_decay_norm: 0.0         # BN.WEIGHT_DECAY
schedule:
  name: step
  lr: 0.03
  milestones: [147798, 190026]   # epochs 14 and 18
  gamma: 0.1
  warmup_steps: 2006             # 0.19 epochs
  warmup_start_lr: 0.0001
steps: 232254                    # 22 epochs
global_batch_size: 16
micro_batch_size: 8              # BN.NORM_TYPE sync_batchnorm over NUM_SYNC_DEVICES 4, of 2 clips each
sync_bn: true     # lets 8 processes share one micro-batch
precise_bn_batches: 200       # BN.USE_PRECISE_STATS, NUM_BATCHES_PRECISE
# One frame is sampled from each of 16 equal segments (slowfast/datasets/ssv2.py), without flips (DATA.RANDOM_FLIP).
sampling: {num_frames: 16, spacing: segments, flip: false, crop: 224, short_side: [256, 320]}
dropout: 0.5
precision: bfloat16
