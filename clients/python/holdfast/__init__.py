"""Client of a Holdfast cluster."""

from .api import Client
from .client import NAMESPACE_KEY, HoldfastError, Kind

__all__ = ["NAMESPACE_KEY", "Client", "HoldfastError", "Kind"]
