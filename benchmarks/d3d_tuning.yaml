# The trials that chose the settings of the preset `small` (docs/results.md). `d3d_datasets.py tune` lists the clips
# and runs them. They use the first fold of `jhmdb_tuning`, which has no test clip of any of the eight datasets.
datasets:
  jhmdb_tuning: {format: table, probe: headers, infer_groups: false, horizontal_flip: allowed, num_splits: 3, num_shards: 1}

experiments:
  tuning_teacher: &teacher
    description: Flow teacher, random resized crops
    stage: train_teacher
    dataset: jhmdb_tuning
    frame_format: distill_small
    modality: flow
    motion: dis_pairs
    model: {name: motion_net_small}
    recipe: distill_small
    overrides: {epochs: 75, min_steps: 0, val_every: 0, schedule: {lr: 0.003}}
    objective: {name: classification, label_smoothing: 0.1}
    protocols: [twelve_views]
  tuning_teacher_jitter:
    extends: tuning_teacher
    description: Flow teacher, scale jitter
    overrides: {sampling: {area: null, short_side: [48, 64]}}
    sweep: {overrides.schedule.lr: [0.003, 0.012]}
  tuning_teacher_squeezed:
    extends: tuning_teacher
    description: Flow teacher, 4:3 crops that are resized to a square
    overrides: {sampling: {short_side: null, resize: [48, 48], area: [0.35, 1.0], aspect: [1.13, 1.53]}}

  tuning_baseline:
    <<: *teacher
    description: RGB baseline
    stage: train_baseline
    modality: rgb
    motion: null
    overrides: {val_every: 0}
    sweep: {overrides.schedule.lr: [0.003, 0.006, 0.012]}
  tuning_d3d:
    extends: tuning_baseline
    description: D3D on logits
    stage: distill
    teacher: tuning_teacher
    objective: {name: distillation, label_smoothing: 0.1}
    sweep: {overrides.schedule.lr: [0.006, 0.012]}
  tuning_d3d_weight:
    extends: tuning_d3d
    description: D3D on logits, with a larger weight than the paper's
    sweep: {objective.distill_weight: [10, 100]}
  tuning_stem:
    extends: tuning_d3d
    description: Phase 1 of two-phase distillation
    objective: {name: stem_distillation, endpoints: [stem, block1], unlabeled: false}
    overrides: {epochs: 90, min_steps: 0, schedule: {lr: 0.01}, optimizer: {weight_decay: 0.01}}
    protocols: []
  tuning_two_phase:
    extends: tuning_baseline
    description: Two-phase student
    stage: finetune
    init_from: tuning_stem
    overrides: {epochs: 60, min_steps: 0}
    sweep: {overrides.schedule.lr: [0.002, 0.006]}

select:
  - tuning_teacher
  - tuning_teacher_jitter
  - tuning_teacher_squeezed
  - tuning_baseline
  - tuning_d3d
  - tuning_d3d_weight
  - tuning_two_phase
