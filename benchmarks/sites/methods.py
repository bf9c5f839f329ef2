"""The sync methods of the screening, by the names under which their results are recorded."""

from benchmarks.sites.simulation import Method

EXACT = "exact"
METHODS = {
    EXACT: Method(),
    # A recipe can select these.
    "sign-10": Method(every=10, codec="sign"),
    "int8-gradients-requantized": Method(codec="int8", requantizes=True),
    "int4-gradients": Method(codec="int4"),
    "int4-gradients-requantized": Method(codec="int4", requantizes=True),
    "int4-2": Method(every=2, codec="int4"),
    "int4-1-overlapped": Method(every=1, overlap=1, codec="int4", requantizes=True),
    "int4-2-overlapped": Method(every=2, overlap=2, codec="int4", requantizes=True),
    "int4-4-overlapped": Method(every=4, overlap=4, codec="int4", requantizes=True),
    # These exist only in the simulation.
    "int4-late-momentum": Method(codec="int4", requantizes=True, prediction="momentum"),
    "int4-late-local": Method(codec="int4", requantizes=True, prediction="local"),
    "int4-1-overlapped-scaled": Method(
        every=1, overlap=1, codec="int4", requantizes=True, outer_exponent=0.5
    ),
    "int4-1-overlapped-norm": Method(every=1, overlap=1, codec="int4", requantizes=True, keeps_norm=True),
    "int4-2-overlapped-scaled": Method(
        every=2, overlap=1, codec="int4", requantizes=True, outer_exponent=0.5
    ),
    "sign-10-scaled": Method(every=10, codec="sign", outer_exponent=0.5),
    "sign-10-growing": Method(every=10, codec="sign", growth_steps=5),
}
