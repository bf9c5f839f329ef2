#!/bin/bash
# Makes muon.tar.xz from a checkout of the release, with the python that is on PATH: tests/released/make_muon.sh CHECKOUT
#
# Only the checkpoints of step 2 are kept, so that a resumed run repeats steps 3 to 6, whose losses are in the logs.
set -eu
checkout=$(realpath "$1") here=$(dirname "$(realpath "$0")") work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cp "$here"/fleet/* "$work"
cd "$work"
PYTHONPATH=$checkout DS_ACCELERATOR=cpu OMP_NUM_THREADS=1 \
    python -c 'from moe_fragment.cli import main; main()' launch recipe.yaml name=muon train.optimizer=muon --quiet
rm -r runs/muon/*/checkpoints/step-0000000[46]
# The launcher's log names this machine's paths.
tar --create --xz --file "$here/muon.tar.xz" --exclude launcher.log --exclude .lock --sort name \
    --owner 0 --group 0 --numeric-owner runs
