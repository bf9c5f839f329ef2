"""Entry point for the DeepSpeed launcher: `deepspeed recipes/pretrain.py --recipe recipes/demo.yaml`."""

from moe_fragment.import_speedup import heavy_imports

if __name__ == "__main__":
    with heavy_imports():
        from moe_fragment.train.main import main
    main()
