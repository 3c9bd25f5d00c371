# The preset `gpu`, shrunk until a CPU can train it from real ImageNet weights. `student.py resnet` adds the dataset.
hardware: {device: cpu}
frame_formats:
  short72_15fps: {short_side: 72, fps: 15.0, jpeg_quality: 90, normalize_contrast: true}
distillations:
  mine:
    preset: gpu
    model: {name: modist_r18}
    init_from: timm/resnet18
    frame_format: short72_15fps
    protocols: [ten_clips]
    overrides:
      epochs: 30
      min_steps: 600
      global_batch_size: 16
      precision: float32
      schedule: {lr: 0.001, warmup_steps: 20}
      sampling: {num_frames: 8, stride: 1, short_side: [72, 90], crop: 64}
