"""Chaos test and benchmarks of the Redis and PostgreSQL recipes. Start them with jepsen/run-failover."""
