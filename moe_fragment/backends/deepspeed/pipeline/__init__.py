"""Pipeline parallelism, inside a cluster and across clusters."""
