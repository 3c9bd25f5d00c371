# yaml-language-server: $schema=../schemas/config.json
# The defaults of the targets distill_NAME (docs/distill.md). The two phases together are as long as the baseline.
distill_presets:
  gpu:
    description: pretrained networks and TV-L1 flow, for a GPU
    # The figures are from docs/results.md.
    final_note: >-
      Compare the student with `flowdistill fit`, which needs no GPU. On three small datasets, `fit` had 92.8% top-1,
      and a student with I3D, in a reduced version of this preset, had 83.4%.
    model: {name: i3d}
    # The teacher starts from DeepMind's flow weights. Both get the input that these weights were trained on: 64 frames
    # of 224 × 224 pixels at 25 fps, and the flow `tvl1`. They are evaluated on whole videos.
    init_from: deepmind/i3d_rgb_imagenet
    # The frame rate, the flow, the clips and the protocol below apply to weights that do not record their own.
    frame_format: distill_gpu
    large_frame_format: distill_gpu_256
    motion: tvl1_compressed
    recipe: distill_gpu
    objective: {label_smoothing: 0.1}
    protocols: [ten_clips]
  small:
    description: small networks and DIS flow, for a CPU
    notes:
      - These small networks show what distillation changes. For the best accuracy on a CPU, use `flowdistill fit`.
    model: {name: motion_net_small}
    init_from: random
    frame_format: distill_small
    large_frame_format: distill_small_256
    motion: dis_pairs
    recipe: distill_small
    objective: {label_smoothing: 0.1}
    protocols: [twelve_views]
    teacher: {length: 0.5, overrides: {schedule: {lr: 0.003}}}
    stem: {length: 0.6, overrides: {schedule: {lr: 0.01}, optimizer: {weight_decay: 0.01}}}
    two_phase: {length: 0.4, overrides: {schedule: {lr: 0.002}}}

distillations:
  # The target `demo`. Only a fifth of the videos have labels, and the students also learn from the others.
  shapes:
    preset: small
    train_fraction: 0.2
    unlabeled: true
    frame_format: short48_native
    overrides: {steps: 500, sampling: {short_side: null, resize: [48, 48], area: [0.7, 1.0]}}

experiments:
  # The recipe's minimum of 60 steps would be 24 epochs of so few videos.
  distill_shapes_encoder: {overrides: {min_steps: 0}}
