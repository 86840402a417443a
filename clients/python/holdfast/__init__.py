"""Client of a Holdfast cluster."""

from ._credentials import Credentials
from .api import Client
from .client import NAMESPACE_KEY, HoldfastError, Kind

__all__ = ["NAMESPACE_KEY", "Client", "Credentials", "HoldfastError", "Kind"]
