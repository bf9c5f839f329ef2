#!/bin/bash
# Makes runs.tar.xz from a checkout of the release, with the python that is on PATH: tests/released/make.sh CHECKOUT
#
# The final checkpoints are deleted, so that a resumed run repeats steps 5 and 6, whose losses are in the logs.
set -eu
checkout=$(realpath "$1") here=$(dirname "$(realpath "$0")") work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cp "$here"/fleet/* "$work"
cd "$work"
PYTHONPATH=$checkout DS_ACCELERATOR=cpu OMP_NUM_THREADS=1 \
    python -c 'from moe_fragment.cli import main; main()' sweep sweep.yaml --quiet
rm -r runs/released/*/*/checkpoints/step-00000006
# The launcher's log names this machine's paths.
tar --create --xz --file "$here/runs.tar.xz" --exclude launcher.log --exclude .lock --sort name \
    --owner 0 --group 0 --numeric-owner runs
