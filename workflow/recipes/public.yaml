# yaml-language-server: $schema=../schemas/recipe.json
# Evaluate a pretrained model without training it. Each experiment sets the clip sampling that the publisher used.
source: "Nothing is trained."
optimizer: {name: sgd}
schedule: {name: cosine, lr: 1.0}
steps: 0
global_batch_size: 1
sampling: {num_frames: 16}
