"""Medians, ranges and ratios, written as benches/production writes them."""

import statistics


def rounded(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:.0f}" if value >= 100 else f"{value:.3g}"


def cell(values: list[float]) -> str:
    if len(values) < 2:
        return rounded(values[0] if values else None)
    return f"{rounded(statistics.median(values))} ({rounded(min(values))} to {rounded(max(values))})"


def ratio(values: list[float], base: list[float]) -> str:
    """Compares the medians, and marks a ratio that proves nothing."""
    if not values or not base or statistics.median(base) == 0:
        return "-"
    text = rounded(statistics.median(values) / statistics.median(base))
    if len(values) == 1 or len(base) == 1:
        return f"{text} ?"
    return f"{text} ~" if min(values) <= max(base) and min(base) <= max(values) else text
