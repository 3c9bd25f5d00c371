# Paths are relative to the folder in which you run the command.
plugins: [my_lab.py]

datasets:
  drift:
    format: json_lines
    annotations: {index: data/index.jsonl}
    videos: [data]
    horizontal_flip: forbidden
    num_shards: 1

recipes:
  tiny:
    source: Chosen for this example.
    optimizer: {name: adamw}
    schedule: {name: cosine, lr: 0.01}
    epochs: 30
    global_batch_size: 12
    sampling: {num_frames: 4, crop: 24, short_side: [32, 32]}

experiments:
  tiny_teacher:
    description: Flow teacher
    stage: train_teacher
    dataset: drift
    frame_format: short48_native
    modality: flow
    motion: farneback
    model: {name: tiny_net, options: {width: 8}}
    recipe: tiny
    protocols: [two_clips]
  tiny_attention:
    extends: tiny_teacher
    description: RGB student, attention transfer
    stage: distill
    modality: rgb
    teacher: tiny_teacher
    objective: {name: attention_transfer, weight: 0.5}
  tiny_cosine:
    extends: tiny_attention
    description: RGB student, cosine distillation
    objective: {name: distillation, endpoint: stage1, distance: cosine}

targets:
  tiny:
    description: Two ways to distill a tiny network
    experiments: [tiny_teacher, tiny_attention, tiny_cosine]
