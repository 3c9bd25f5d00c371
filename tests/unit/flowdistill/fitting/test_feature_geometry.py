"""Check the linear algebra behind out-of-distribution detection against reference solutions."""

import numpy as np
import torch
from scipy.spatial.distance import cdist

from flowdistill.encoders.fitted_model import Familiarity
from flowdistill.fitting.classifiers.familiarity import fit_radius
from flowdistill.runs.spec import HeadOptions


def test_euclidean_familiarity_is_the_margin_to_the_nearest_reference_even_at_zero_distance():
    features = torch.randn(60, 16, generator=torch.Generator().manual_seed(0))
    references = features[:50]
    familiarity = Familiarity(references, torch.tensor(-0.5), HeadOptions(tolerance=0.5))
    np.testing.assert_allclose(familiarity(features), 0.5 - cdist(features, references).min(axis=1), atol=0.01)


def test_neither_one_group_nor_one_outlier_widens_the_familiar_radius():
    features = np.append(np.arange(19) / 10, 50)[:, None]
    for groups in (np.zeros(20), np.arange(20)):
        assert fit_radius(features, groups, tolerance=0.3).threshold == -0.3
    assert fit_radius(10 * features, np.arange(20), tolerance=0.3).threshold == -0.6
