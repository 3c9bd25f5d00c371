"""Define the model that ``flowdistill fit`` trains: a weighted sum of heads on top of frozen encoders.

The scores of a sample have shape (O, G, S); see ``classifiers.targets`` for their axes. The weights file contains
the following tensors, where NAME is a ``FeatureSpec.name``:

- ``NAME.weight`` (O · G · S, D), which includes the fusion weights, and one ``bias`` (O, G, S).
- ``NAME.frequencies`` for a head on random Fourier features.
- ``NAME.references`` and ``NAME.threshold`` for ``Familiarity``.
- ``encoders.ENCODER.…``: the encoders that are saved with the model.
"""

import copy
import logging
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Self

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from flowdistill.encoders.base import Encoders, encoder_class, encoder_code, encoder_identity, plugin_source
from flowdistill.frames.views import View
from flowdistill.runs.spec import FusedConfig, HeadOptions
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)


def with_prefix(tensors: Mapping[str, Tensor], prefix: str) -> dict[str, Tensor]:
    """Select the tensors whose names start with ``prefix``, and remove it from their names."""
    return {name.removeprefix(prefix): value for name, value in tensors.items() if name.startswith(prefix)}


def fourier_features(features: Tensor, frequencies: Tensor) -> Tensor:
    """Map features (…, D) and frequencies (D, M) to random Fourier features (…, 2M) (Rahimi and Recht 2007)."""
    angles = features @ frequencies
    return torch.cat([angles.cos(), angles.sin()], dim=-1)


class Familiarity(nn.Module):
    """Detects out-of-distribution samples by their nearest neighbor in the training set (Sun et al. 2022).

    Args:
        references: The features (M, D) of training samples. For cosine similarity they have unit length.
        threshold: A scalar. A sample is unfamiliar if its similarity to the nearest reference is below this value.
        options: The head's options. If ``tolerance`` is set, negative Euclidean distance replaces cosine similarity.
    """

    references: Tensor
    threshold: Tensor

    def __init__(self, references: Tensor, threshold: Tensor, options: HeadOptions) -> None:
        super().__init__()
        self.is_euclidean = bool(options.tolerance)
        self.register_buffer("references", references.float())
        self.register_buffer("threshold", threshold)

    def forward(self, features: Tensor) -> Tensor:
        """Map features (…, D) to their highest similarity minus the threshold. Negative values are unfamiliar."""
        if self.is_euclidean:
            nearest = (self.references.square().sum(dim=-1) - 2 * features @ self.references.T).amin(dim=-1)
            return -(nearest + features.square().sum(dim=-1)).clamp(min=0).sqrt() - self.threshold
        return (F.normalize(features, dim=-1) @ self.references.T).amax(dim=-1) - self.threshold


class _LinearHead(nn.Module):
    weight: Tensor
    frequencies: Tensor | None

    def __init__(self, weight: Tensor, frequencies: Tensor | None) -> None:
        super().__init__()
        self.register_buffer("weight", weight)
        self.register_buffer("frequencies", frequencies)

    def forward(self, features: Tensor) -> Tensor:
        if self.frequencies is not None:
            features = fourier_features(features, self.frequencies)
        return self.weight @ features


class FusedHeads(nn.Module):
    """Classifies the features of one sample, and measures how similar it is to the training samples.

    Attributes:
        inputs: The features that ``forward`` takes, keyed by name and in argument order.
        outputs: The names of the tensors that ``forward`` returns.
    """

    bias: Tensor
    outputs: tuple[str, ...] = ("probabilities", "familiarity")

    def __init__(self, config: FusedConfig, tensors: Mapping[str, Tensor]) -> None:
        super().__init__()
        self.config = config
        self.inputs = {feature.name: feature for feature in (*config.features, *config.familiarity)}
        self.register_buffer("bias", tensors["bias"])

        self.heads = nn.ModuleList()
        self._head_inputs = []
        for feature in config.features:
            own_tensors = with_prefix(tensors, f"{feature.name}.")
            if "weight" in own_tensors:
                self.heads.append(_LinearHead(own_tensors["weight"], own_tensors.get("frequencies")))
                self._head_inputs.append(feature.name)

        self.familiarities = nn.ModuleList()
        for feature in config.familiarity:
            references = tensors[f"{feature.name}.references"]
            self.familiarities.append(Familiarity(references, tensors[f"{feature.name}.threshold"], feature.head))
        self.eval()

    def _score(self, inputs: Sequence[Tensor]) -> tuple[Tensor, Tensor]:
        """Map the features (D,) of a sample to its scores (O, G, S) and its lowest ``Familiarity`` score."""
        features = dict(zip(self.inputs, inputs, strict=True))
        scores = self.bias
        for name, head in zip(self._head_inputs, self.heads, strict=True):
            scores = scores + head(features[name]).view(self.bias.shape)

        margin = torch.ones(())
        for feature, familiarity in zip(self.config.familiarity, self.familiarities, strict=True):
            margin = torch.minimum(margin, familiarity(features[feature.name]))
        return scores, margin

    def forward(self, *inputs: Tensor) -> tuple[Tensor, ...]:
        """Map float32 features (D,) to the class probabilities (num_classes,) and a scalar ``Familiarity`` score."""
        scores, margin = self._score(inputs)
        probabilities = scores[0].softmax(dim=1)
        return probabilities[:, 1] if self.config.multi_label else probabilities[0], margin

    def classify(self, features: Mapping[str, np.ndarray]) -> dict[str, np.ndarray]:
        """Apply ``forward`` to stored features (D,) by name, and return an array for each name in ``outputs``."""
        outputs = self(*(torch.from_numpy(features[name]).float() for name in self.inputs))
        return {name: values.numpy() for name, values in zip(self.outputs, outputs, strict=True)}


class FusedModel:
    """A model from ``fit``. The encoders are built lazily, because classifying cached features does not need them.

    Args:
        config: The model's configuration.
        tensors: The contents of the weights file.
        device: The device for the encoders. The heads always run on the CPU.
        backbone: The folder of ``config.backbone``.

    Attributes:
        heads: The classifier and the out-of-distribution detectors.

    Raises:
        UserError: If an encoder is not registered or has changed since the model was trained.
    """

    heads_type: type[FusedHeads] = FusedHeads

    def __init__(
        self, config: FusedConfig, tensors: Mapping[str, Tensor], device: torch.device, backbone: str | None = None
    ) -> None:
        self.config = config
        self.device = device
        self.heads = self.heads_type(config, tensors)
        self._states = with_prefix(tensors, "encoders.")
        self._options = config.encoder_options.model_copy(update={"backbone": backbone})

        self._check_encoders()
        if config.encoders.keys() - self._options.builtin.keys():
            # Building a plug-in now keeps this model working after the plug-in has been edited.
            _ = self.encoders

        # This is only a warning, because many code changes do not affect the features of a given model.
        codes = {name: encoder_code(name, self._options) for name in config.encoders}
        changed = [name for name, record in config.encoders.items() if codes[name] != record.code]
        if changed:
            logger.warning(
                f"The code that computes the features ({', '.join(changed)}) has changed since this model was trained, "
                "so its predictions may be wrong. Run `flowdistill fit` again."
            )

    def copy_to_cpu(self) -> Self:
        """Return a copy of the model that builds its encoders on the CPU."""
        model = copy.copy(self)
        model.device = torch.device("cpu")
        vars(model).pop("encoders", None)
        return model

    def _check_encoders(self) -> None:
        for name, record in self.config.encoders.items():
            if encoder_class(name, self._options).is_saved_with_model:
                # The weights come from the model file, but the code of a plug-in still has to match.
                is_changed = record.identity.get("source", []) != plugin_source(name)
            else:
                is_changed = encoder_identity(name, self._options) != record.identity
            if is_changed:
                raise UserError(
                    f"The encoder `{name}` has changed since this model was trained. Restore its code and weights, or "
                    "run `flowdistill fit` again."
                )

    @cached_property
    def encoders(self) -> Encoders:
        """The encoders that the model uses. Encoders that did not help in training are never built."""
        encoders = Encoders(self.config.encoders, self._options, self.device)
        self._check_encoders()
        for name, module in encoders.modules.items():
            if module.is_saved_with_model:
                module.load_state_dict(with_prefix(self._states, f"{name}."))
        return encoders

    @property
    def views(self) -> dict[str, View]:
        """The model's inputs, by name."""
        return {name: self.encoders.views[name] for name in self.config.views}
