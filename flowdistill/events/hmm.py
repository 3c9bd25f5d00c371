"""The hidden Markov model that turns the scores of sliding windows into class probabilities over time.

This file depends only on NumPy and SciPy, because it is copied into every ONNX export of a timeline model.

The model has G independent chains of S states. There is a single chain if the classes are mutually exclusive, and one
chain per event class otherwise. State 0 is background, followed by ``PHASES`` states for each class in the chain.
"""

import numpy as np
from scipy.ndimage import median_filter
from scipy.special import expit, logit

OFFSETS = (-6, -4, -2, 0, 2, 4, 6)
"""Each window predicts (votes on) the steps at these offsets, so that every step is scored with temporal context."""
PHASES = 3
"""The number of states per event class, which model the beginning, the middle and the end of an event."""
_GROSS_FAMILIARITY = -1.0
_MIN_LOGIT = -60.0
_MIN_PROBABILITY = 1e-4


def align_votes(scores: np.ndarray) -> np.ndarray:
    """Shift the scores (T, len(OFFSETS), G, S) of consecutive windows so that row t holds all votes on step t."""
    sources = np.clip(np.arange(len(scores))[:, None] - OFFSETS, 0, len(scores) - 1)
    return np.asarray(scores[sources, np.arange(len(OFFSETS))])


def _sum_last_axis(values: np.ndarray) -> np.ndarray:
    # For a short axis, a matrix product is several times faster than `sum`.
    length = values.shape[-1]
    return np.asarray(np.dot(values.reshape(-1, length), np.ones(length))).reshape(values.shape[:-1])


def _max_last_axis(values: np.ndarray) -> np.ndarray:
    # NumPy reduces a short axis several times faster if that axis comes first.
    return np.asarray(np.moveaxis(values, -1, 0).copy().max(axis=0))


def _forward(emissions: np.ndarray, transitions: np.ndarray, initial: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return alpha (T, G, B, S), each state's probability given the observations so far, and the scaling factors."""
    alpha = np.empty_like(emissions)
    scales = np.empty_like(emissions[..., :1])
    prior = initial[:, None]
    for emission, joint, scale in zip(emissions, alpha, scales, strict=True):
        np.multiply(prior, emission, out=joint)
        np.reciprocal(_sum_last_axis(joint), out=scale[..., 0])
        joint *= scale
        prior = joint @ transitions
    return alpha, scales


def _backward(scaled_emissions: np.ndarray, transitions: np.ndarray) -> np.ndarray:
    """Return beta (T, G, B, S), the likelihood of later observations, scaled by the factors of the forward pass."""
    beta = np.ones_like(scaled_emissions)
    transposed = np.ascontiguousarray(transitions.swapaxes(1, 2))
    for step in reversed(range(len(beta) - 1)):
        np.matmul(scaled_emissions[step + 1] * beta[step + 1], transposed, out=beta[step])
    return beta


def _expand_states(
    transitions: np.ndarray, initial: np.ndarray, substates: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    """Replace each state by a series of substates with the same mean duration in total (Russell and Cook 1987).

    Returns:
        The transitions (G, S · K, S · K) and the initial distribution (G, S · K), where K is the most substates of any
        state. The surplus substates of the others are never entered.
    """
    num_chains, num_states = initial.shape
    depth = substates.max()
    expanded = np.zeros((num_chains, num_states, depth, num_states, depth))
    for (chain, state), count in np.ndenumerate(substates):
        exits = count * transitions[chain, state] * (np.arange(num_states) != state)
        series = np.arange(count)
        expanded[chain, state, count - 1, :, 0] = exits
        expanded[chain, state, series[:-1], state, series[1:]] = exits.sum()
        expanded[chain, state, series, state, series] = 1 - exits.sum()

    is_used = np.arange(depth) < substates[..., None]
    expanded_initial = is_used * (initial / substates)[..., None]
    return expanded.reshape(num_chains, num_states * depth, -1), expanded_initial.reshape(num_chains, -1)


def posterior(
    logits: np.ndarray, transitions: np.ndarray, initial: np.ndarray, substates: np.ndarray | int = 1
) -> np.ndarray:
    """Compute the state probabilities, in the shape of ``logits``, by the forward-backward algorithm (Rabiner 1989).

    Args:
        logits: Log-likelihoods (T, G, S), up to a constant for each step and chain. A batch of B sequences has the
            shape (T, G, B, S). Shorter sequences can be padded at the end with zeros, which does not affect them.
        transitions: (G, S, S), the positive probability of going from a row's state to a column's.
        initial: (G, S), the positive probability of each state at the first step.
        substates: (G, S), the minimum number of steps in each state, which must be below the mean. Its duration is
            then negative binomial instead of geometric.
    """
    if np.max(substates) > 1:
        transitions, initial = _expand_states(transitions, initial, np.full(initial.shape, substates, int))
    # Without the floor, underflow could rule out every path through the substates.
    shifted = np.maximum(logits - _max_last_axis(logits)[..., None], _MIN_LOGIT)
    num_steps, num_chains, *_, num_states = logits.shape
    emissions = np.exp(shifted, dtype=np.float64).reshape(num_steps, num_chains, -1, num_states)
    depth = initial.shape[1] // num_states
    if depth > 1:
        emissions = emissions.repeat(depth, axis=3)

    alpha, scales = _forward(emissions, transitions, initial)
    emissions *= scales
    alpha *= _backward(emissions, transitions)
    return _sum_last_axis(alpha.reshape(*logits.shape, depth)) if depth > 1 else alpha.reshape(logits.shape)


def decode(
    scores: np.ndarray, transitions: np.ndarray, initial: np.ndarray, substates: np.ndarray | int = 1
) -> np.ndarray:
    """Decode the scores of consecutive windows to float32 class probabilities (T, C), background first.

    Args:
        scores: (T, len(OFFSETS), G, S), each window's votes on the steps around it. Zeros are no evidence.
        transitions: (G, S, S), the probability of going from a row's state to a column's.
        initial: (G, S), the probability of each state at the first step.
        substates: (G, S), the minimum number of steps in each state.
    """
    logits = align_votes(scores).sum(axis=1)
    return class_probabilities(posterior(logits, transitions, initial, substates))


def class_probabilities(states: np.ndarray) -> np.ndarray:
    """Convert state probabilities (T, G, S) to class probabilities (T, C)."""
    background = states[:, :, 0].prod(axis=1)
    classes = _sum_last_axis(states[:, :, 1:].reshape(len(states), -1, PHASES))
    return np.column_stack([background, classes]).astype(np.float32)


def interpolate(probabilities: np.ndarray, factor: int) -> np.ndarray:
    """Linearly interpolate the probabilities (T, C) at the centers of steps to ``factor`` rows per step."""
    steps = np.arange(len(probabilities))
    positions = (np.arange(len(steps) * factor) + 0.5) / factor - 0.5
    return np.column_stack([np.interp(positions, steps, column) for column in probabilities.T])


def refine(
    probabilities: np.ndarray, threshold_logits: np.ndarray, threshold_weights: np.ndarray, multi_label: bool
) -> np.ndarray:
    """Interpolate the probabilities of steps to their frame pairs, and blend in the thresholds on changed pixels.

    Args:
        probabilities: (T, C), the result of ``decode``.
        threshold_logits: (T, P, C - 1), the logit of each event class in each of the P frame pairs of a step.
        threshold_weights: (C - 1,), the weight of the threshold in each logit, from 0 (unused) to 1 (used alone).
        multi_label: Whether events can overlap.

    Returns:
        float32 class probabilities (T · P, C), background first.
    """
    events = interpolate(probabilities[:, 1:], threshold_logits.shape[1])

    logits = logit(events.clip(_MIN_PROBABILITY, 1 - _MIN_PROBABILITY))
    blended = expit((1 - threshold_weights) * logits + threshold_weights * threshold_logits.reshape(events.shape))
    events = np.where(threshold_weights > 0, blended, events)

    if multi_label:
        background = (1 - events).prod(axis=1)
    else:
        events /= np.maximum(events.sum(axis=1, keepdims=True), 1)
        background = np.maximum(1 - events.sum(axis=1), 0)
    return np.column_stack([background, events]).astype(np.float32)


def find_unfamiliar(familiarity: np.ndarray) -> np.ndarray:
    """Convert the familiarity scores (T,) of consecutive windows to a mask (T,) of the unfamiliar ones.

    Brief dips below zero are ignored. They occur in the held-out recordings too, so the error estimates include them. A
    gross change, such as darkness, counts however brief it is.
    """
    return np.asarray((median_filter(familiarity, 9) < 0) | (familiarity < _GROSS_FAMILIARITY))
