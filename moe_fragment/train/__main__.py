"""`python -m moe_fragment.train`: one rank, as the launcher of its cluster starts it; see `main`."""

from moe_fragment.import_speedup import heavy_imports

if __name__ == "__main__":
    with heavy_imports():
        from moe_fragment.train.main import main
    main()
