# MoDist's default heads, temperature and initialization, at a size that takes minutes on a CPU (docs/negative-results.md).
datasets:
  synthetic_long: {synthetic: {num_train: 192, num_validation: 8, num_frames: 24}, num_shards: 1}
  synthetic_probe:
    format: synthetic
    synthetic: {family: motions, num_train: 480, num_validation: 160, num_frames: 40, short_side: 64, seed: 1}
    horizontal_flip: forbidden
    num_shards: 2
experiments:
  heads_default:
    extends: modist_demo
    seeds: [0, 1, 2]
    model: {name: modist_r18, options: {width: 8, zero_init_final_norm: true}}
    objective:
      bank_size: 64
      momentum: 0.9
      hidden_width: 2048
      temperature: 0.1
      motion_frames: 4
      motion_network: {options: {num_frames: 4, zero_init_final_norm: true}}
    overrides:
      steps: 200
      log_every: 50
      global_batch_size: 16
      precise_bn_batches: 0
      precision: float32
      schedule: {lr: 0.03, warmup_steps: 10}
      sampling: {num_frames: 4, crop: 32, short_side: [32, 36]}
  heads_plain:
    extends: heads_default
    seeds: [0]
    objective: {projection_norm: false, motion_frames: 2, motion_network: {options: {num_frames: 2}}}
    overrides: {steps: 100, log_every: 20, sampling: {num_frames: 2}}
  heads_plain_visual:
    extends: heads_plain
    objective: {losses: [visual]}

  # Linear probes on synthetic video, at the size of demo_modist.
  heads_synthetic:
    extends: modist_demo
    dataset: synthetic_probe
    seeds: [0, 1, 2]
    model: {options: {zero_init_final_norm: true}}
    objective: &default_heads
      hidden_width: 2048
      temperature: 0.1
      motion_network: {options: {zero_init_final_norm: true}}
  heads_synthetic_linear:
    extends: modist_demo_linear
    dataset: synthetic_probe
    seeds: [0, 1, 2]
    init_from: heads_synthetic
  heads_synthetic_random_linear:
    extends: random_demo_linear
    dataset: synthetic_probe
    model: {options: {zero_init_final_norm: true}}

  # Linear probes on real video. Set datasets.egogestar.videos.
  heads_gestures:
    extends: egogestar_modist
    splits: [1]
    seeds: [0]
    model: {options: {zero_init_final_norm: true}}
    objective: *default_heads
  heads_gestures_linear:
    extends: egogestar_modist_linear
    splits: [1]
    seeds: [0]
    init_from: heads_gestures
  heads_random_linear:
    extends: egogestar_random_linear
    splits: [1]
    seeds: [0]
