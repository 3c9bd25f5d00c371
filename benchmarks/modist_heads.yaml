# MoDist's default heads, temperature and initialization, at a size that takes minutes on a CPU (docs/results.md).
datasets:
  synthetic_long: {synthetic: {num_train: 192, num_validation: 8, num_frames: 24}, num_shards: 1}
experiments:
  heads_default:
    extends: modist_demo
    model: {name: modist_r18, options: {width: 8, zero_init_final_norm: true}}
    objective:
      bank_size: 64
      momentum: 0.9
      hidden_width: 2048
      temperature: 0.1
      motion_frames: 2
      motion_network: {options: {num_frames: 2, zero_init_final_norm: true}}
    overrides:
      steps: 100
      log_every: 20
      global_batch_size: 16
      precise_bn_batches: 0
      schedule: {lr: 0.03, warmup_steps: 10}
      sampling: {num_frames: 2, crop: 32, short_side: [32, 36]}
  heads_plain:
    extends: heads_default
    objective: {projection_norm: false}
