# yaml-language-server: $schema=../schemas/config.json
# Sources of person boxes for action detection. A protocol can select one to use instead of the annotated boxes.
proposals:
  persons: {source: torchvision}          # Faster R-CNN, trained on COCO
  jittered: {source: jittered, shift: 0.1}
