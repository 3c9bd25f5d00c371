# yaml-language-server: $schema=workflow/schemas/config.json
# Edit this file, or override single values with --configfile my.yaml. docs/keys.md explains every key.
# Dataset formats, frame formats, motions and evaluation protocols are in workflow/presets, and can be overridden too.

output: output          # all results are written below this folder

hardware:
  device: auto          # auto | cpu | cuda
  num_threads: 1        # per CPU training; fixed, because it affects floating-point rounding

select: [demo]          # the experiments and targets that `evaluate` and `report` cover
debug_scale: 1.0        # 0.01 trains with a hundredth of the steps and of the batch size
plugins: []             # Python files with your own models, losses or dataset formats (docs/plugins.md)

# Fill in the datasets that you use. `annotations` are the official files, and `videos` are folders (docs/manifests.md).
datasets:
  kinetics400:
    annotations: {train: null, validation: null}
    videos: []
  kinetics600:
    annotations: {train: null, validation: null}
    videos: []
  something_v1:
    annotations: {train: null, validation: null, unlabeled: null}
    videos: []
  something_v2:
    annotations: {train: null, validation: null}
    videos: []
  sports1m:
    annotations: {train: null, validation: null}
    videos: []
  ucf101:
    annotations: {splits: null}
    videos: []
  hmdb51:
    annotations: {splits: null}
    videos: []
  egogestar:
    videos: []

  # Action detection (docs/detection.md)
  ava:
    annotations: {train: null, validation: null, actions: null, excluded_train: null, excluded_validation: null}
    videos: []
  jhmdb:
    annotations: {boxes: null}
    videos: []
  ucf101_24:
    annotations: {boxes: null}
    videos: []
