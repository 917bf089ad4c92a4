"""Keeps the values of different engines, models and layouts apart."""

import hashlib
import json


def key_prefix(**facts: object) -> str:
    """The start of all keys of an engine. `facts` is everything besides the tokens that decides the bytes of a value.

    The key that an engine gives is a hash of the tokens alone. A value of another model with the same length would be
    loaded without an error, and the answers would be wrong.
    """
    text = json.dumps(facts, sort_keys=True, default=str)
    return hashlib.sha256(text.encode()).hexdigest()[:32] + "-"
