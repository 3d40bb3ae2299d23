"""The parameters with their defaults and bounds (section 9)."""

from .errors import TraceError

BP_SCALE = 10_000
UNIT_OF_WEIGHT = BP_SCALE * BP_SCALE

# Each entry is (default, minimum, maximum).
PARAMETERS = {
    "severity_0": (500, 0, BP_SCALE),
    "severity_1": (100, 0, BP_SCALE),
    "severity_2": (500, 0, BP_SCALE),
    "severity_3": (2_000, 0, BP_SCALE),
    "severity_4": (5_000, 0, BP_SCALE),
    "severity_5": (9_000, 0, BP_SCALE),
    "severity_6": (10_000, 0, BP_SCALE),
    "severity_99": (500, 0, BP_SCALE),
    "half_life_ms": (86_400_000, 60_000, 31_536_000_000),
    "weight_floor": (500, 1, BP_SCALE),
    "requested_ttl_max_ms": (2_592_000_000, 60_000, 31_536_000_000),
    "automatic_priority": (100, 0, 1_000),
    "max_age_ms": (300_000, 1_000, 31_536_000_000),
    "ahead_ms": (300_000, 60_000, 3_600_000),
    "gap_ms": (600_000, 60_000, 3_600_000),
    "chunks_max": (4_096, 1, 65_536),
    "quarantine_heights": (10_000, 100, 10_000_000),
    "scores_max": (1_000_000, 1, 100_000_000),
    "score_bytes_max": (300_000_000, 100, 1_000_000_000_000),
    "rules_max": (100_000, 1, 100_000),
    "redrives_max": (100_000, 1, 100_000_000),
    "agent_ack_min_ms": (60_000, 100, 3_600_000),
    "agent_ack_quiet_ms": (600_000, 1_000, 86_400_000),
    "approvals": (1, 1, 2),
    "key_bytes_per_hour": (2**32, 2**16, 2**50),
}

DEFAULTS = {name: default for name, (default, _, _) in PARAMETERS.items()}


def check(parameters: dict) -> None:
    """Refuses an unknown or out-of-bounds parameter."""
    for name, value in parameters.items():
        if name not in PARAMETERS:
            raise TraceError(f"unknown parameter {name}")
        _, least, most = PARAMETERS[name]
        if type(value) is not int or not least <= value <= most:
            raise TraceError(f"{name} is {value}, and has to be from {least} to {most}")


def check_all(parameters: dict) -> None:
    """Validates the parameters and requires all of them."""
    check(parameters)
    missing = sorted(PARAMETERS.keys() - parameters.keys())
    if missing:
        raise TraceError(f"missing parameters: {', '.join(missing)}")
