"""The worker of `doctor --gpu-test`, with remote experts that return correct outputs but half of the gradient."""

from moe_fragment.import_speedup import heavy_imports

if __name__ == "__main__":
    with heavy_imports():
        from moe_fragment.experts.cross_cluster import CrossClusterDispatcher
        from moe_fragment.selftest.worker.__main__ import main

    combine = CrossClusterDispatcher.token_combine
    CrossClusterDispatcher.token_combine = lambda path, exchange, sums: combine(
        path, exchange, (sums + sums.detach()) / 2
    )
    main()
