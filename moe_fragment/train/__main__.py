"""Runs one rank of the recipe trainer. The deepspeed launcher starts it as `python -m moe_fragment.train`."""

from moe_fragment.import_speedup import heavy_imports

if __name__ == "__main__":
    with heavy_imports():
        from moe_fragment.train.main import main
    main()
