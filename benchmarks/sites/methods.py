"""The sync methods of the screening, by the names under which their results are recorded."""

from benchmarks.sites.simulation import Method

EXACT = "exact"
METHODS = {
    EXACT: Method(),
    "sign-10": Method(every=10, codec="sign"),
    "int8-gradients-requantized": Method(codec="int8", requantizes=True),
    "int4-gradients": Method(codec="int4"),
    "int4-gradients-requantized": Method(codec="int4", requantizes=True),
    "int4-2": Method(every=2, codec="int4"),
    "int4-1-overlapped": Method(every=1, overlap=1, codec="int4", requantizes=True),
    "int4-2-overlapped": Method(every=2, overlap=2, codec="int4", requantizes=True),
    "int4-4-overlapped": Method(every=4, overlap=4, codec="int4", requantizes=True),
}
