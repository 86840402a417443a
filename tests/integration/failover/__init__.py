"""Chaos test and benchmarks of the database recipes, which jepsen/run-failover starts."""
