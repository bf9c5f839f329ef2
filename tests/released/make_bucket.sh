#!/bin/bash
# Makes an archive from a checkout of the release, with the python that is on PATH: make_bucket.sh CHECKOUT [epoch]
#
# bucket.tar.xz: the run stops at step 4. `expected` has the log of the same run up to step 6.
# epoch.tar.xz: the run of epoch.yaml is finished.
set -eu
checkout=$(realpath "$1")
archive=${2:-bucket}
here=$(dirname "$(realpath "$0")")
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cp "$here"/fleet/* "$work"
cd "$work"
export PYTHONPATH=$checkout DS_ACCELERATOR=cpu OMP_NUM_THREADS=1 MOE_FRAGMENT_SECRET='correct horse battery staple'
launch() {
    python -c 'from moe_fragment.cli import main; main()' launch --quiet "$@"
}
if [ "$archive" = epoch ]; then
    launch epoch.yaml train.remote_storage="$work/store"
else
    launch recipe.yaml train.schedule=constant train.steps=4 train.checkpoint_every=0 train.remote_storage="$work/store"
    launch recipe.yaml train.schedule=constant name=expected
    rm -r runs/expected/*/checkpoints
fi
# The launcher's log names this machine's paths.
python - <<'PYTHON'
import os
from moe_fragment.remote_storage.bucket import Bucket, log_part

(name,) = os.listdir("store")
bucket = Bucket(os.path.abspath(f"store/{name}"))
for cluster, index in bucket.read_indexes().items():
    del index.files["launcher.log"]
    bucket.write_index(index)
    needed = {log_part(cluster, part) for parts in index.files.values() for part in parts}
    folder = f"clusters/{cluster}/logs"
    bucket.remove({f"{folder}/{name}" for name in bucket.names(folder)} - needed)
PYTHON
tar --create --xz --file "$here/$archive.tar.xz" --exclude launcher.log --exclude .lock --sort name \
    --owner 0 --group 0 --numeric-owner runs store
