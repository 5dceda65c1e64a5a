"""Numbers, times and money as people read them."""

from datetime import UTC, datetime

import pytest

from api.pages.rendering import TEMPLATES

NOW = datetime(2026, 12, 21, 3, 12, 4, tzinfo=UTC).timestamp()
CASES = {
    "count": {None: "", 69803: "69,803"},
    "plural('node')": {0: "0 nodes", 1: "1 node"},
    "number": {None: "", 2.28149: "2.281", 12345.6: "12,346", 1e300: "1e+300", float("nan"): "NaN", float("-inf"): "-inf"},
    "percent(1)": {None: "", 0.9712: "97.1%"},
    "money": {None: "", 0: "$0.00", 0.0042: "$0.0042", 0.42: "$0.42", 8264.4: "$8,264.40"},
    "money('CHF')": {12: "12.00 CHF"},
    "duration": {None: "", -1: "0 s", 24.12: "24.1 s", 720: "12 min", 3599: "1 h", 18180: "5 h 3 min", 129600: "36 h", 792000: "9 d 4 h"},
    "duration()": {0.0125: "12.5 ms", 0.9999: "1 s", 59.99: "1 min", 105: "1 min 45 s", 181.2: "3 min 1 s", 599.9: "10 min"},
    "when(now)": {None: "", NOW: "03:12", NOW - 14400: "Dec 20 23:12", NOW + 129600: "Tue 15:12", 0: "Jan 1, 1970", 1e30: "Jan 1, 9999"},
    "ago(now)": {None: "", NOW + 0.2: "0 s ago", NOW - 2100: "35 min ago", NOW + 129600: "in 36 h"},
}


@pytest.mark.parametrize("call", CASES)
def test_a_template_filter_formats_values_for_people(call: str) -> None:
    formatted = TEMPLATES.compile_expression(f"value | {call}")
    assert {value: formatted(value=value, now=NOW) for value in CASES[call]} == CASES[call]
