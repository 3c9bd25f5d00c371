# yaml-language-server: $schema=workflow/schemas/config.json
# Edit this file, or put your changes in a file of your own and pass it with --configfile. docs/keys.md explains every key.
# You can also override the presets in workflow/presets: datasets, frame formats, motion methods and evaluation protocols.

output: output          # All results are written to this folder.

hardware:
  device: auto          # One of auto, cpu or cuda. Paper-size models train on the CPU only if you choose cpu.
  num_threads: 1        # Threads per training job on the CPU. The number is fixed because it affects rounding.

select: [demo]          # The targets `evaluate` and `report` cover these experiments and targets.
use_released: false     # Set to true to use the authors' checkpoints instead of training on Kinetics (docs/reproduce.md).
debug_scale: 1.0        # For a quick test, 0.01 trains with 1% of the steps and 1% of the batch size.
tracker: null           # Set to wandb or mlflow to log there in addition to TensorBoard (docs/training.md).
plugins: []             # Python files that define your own models, losses or dataset formats (docs/plugins.md).

# Fill in only the datasets that you use. Under `annotations`, give the paths of the official annotation files. Under
# `videos`, list the folders that contain the videos. docs/manifests.md has examples.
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

  # These datasets are for action detection (docs/detection.md).
  ava:
    annotations: {train: null, validation: null, actions: null, excluded_train: null, excluded_validation: null}
    videos: []
  jhmdb:
    annotations: {boxes: null}
    videos: []
  ucf101_24:
    annotations: {boxes: null}
    videos: []
