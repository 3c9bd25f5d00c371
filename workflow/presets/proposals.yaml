# yaml-language-server: $schema=../schemas/config.json
# Sources of person boxes for action detection. A protocol can select one to use instead of the annotated boxes.
proposals:
  persons: {source: torchvision}          # Faster R-CNN, trained on COCO
  # The boxes that PySlowFast publishes for AVA, from a detector that was fine-tuned on it (docs/detection.md).
  ava_train: {source: file, path: ava_train_predicted_boxes.csv}
  ava_validation: {source: file, path: ava_val_predicted_boxes.csv}
  jittered: {source: jittered, shift: 0.1}
