"""Compare sliding windows over a stream with slices of a list."""

from hypothesis import given
from hypothesis import strategies as st

from flowdistill.frames.views import slide


@given(st.integers(0, 20), st.integers(1, 8), st.integers(1, 8), st.integers(1, 12))
def test_windows_equal_slices_and_do_not_read_ahead(num_items: int, length: int, step: int, first_end: int) -> None:
    items = list(range(num_items))
    slices = [items[max(0, end - length) : end] for end in range(first_end, 40, step)]

    stream = iter(items)
    for window, expected in zip(slide(stream, length, step, first_end - length), filter(None, slices), strict=True):
        assert window == expected
        assert stream.__length_hint__() == num_items - 1 - window[-1]
