"""Go from public text to a chat model, on four delayed clusters of this machine.

The script pre-trains a model with pinned latent experts, kills one cluster on the way, cools the run down, tunes it on
conversations, and asks the export 20 held-out questions. It prints each command, and continues after an interruption.

    sudo apt-get install dict-gcide python3-doc
    python text_to_chat.py work

The text is the GNU Collaborative International Dictionary of English (GPL-2.0-or-later), and the documentation and the
standard library of Python (PSF-2.0). The conversations ask for the dictionary's definitions. At the default size, the
model learns the form of an answer, but not the facts.
"""

from __future__ import annotations

import argparse
import contextlib
import gzip
import json
import os
import random
import re
import shlex
import sys
import sysconfig
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import psutil

from moe_fragment.observe import RunLog, RunLogError

DICTIONARY = Path("/usr/share/dictd/gcide.dict.dz")
MANUAL = Path("/usr/share/doc/python3/html/_sources")
LIBRARY = Path(sysconfig.get_path("stdlib"))
SOURCES = ("dictionary", "manual", "code")
DEFINITION = re.compile(
    r"([A-Z][a-z]+) \\[^\\]+\\[^\[\]]{0,20}?(?: \[[^\]]*\])? ([A-Z][a-z]* [a-z ,;-]{12,70}\.)"
)
PASSAGE_CHARACTERS = 2000
QUESTIONS = 20
LOST_CLUSTER = "delta"
PINNED = (
    "model.config.decoder_sparse_step=3",
    "placement.policy=even",
    "experts.exchange=tokens",
    "experts.dispatch_quantization=int8",
)
"""`init` would replicate a model this small. These overrides ask for what it chooses if no site holds the model."""
FLEET = ("--topology", "four-local", "fabric.emulate=true")


def dictionary_entries() -> list[str]:
    """Return the entries of the dictionary, each on one line."""
    text = gzip.decompress(DICTIONARY.read_bytes()).decode(errors="ignore").replace("[1913 Webster]", "")
    return [" ".join(entry.split()) for entry in re.split(r"\n\n(?=\S)", text) if entry.strip()]


def passages(files: Iterable[Path]) -> Iterator[str]:
    """Split files at blank lines into documents of similar length."""
    for path in sorted(files):
        passage = ""
        for paragraph in path.read_text(encoding="utf-8", errors="ignore").split("\n\n"):
            passage += f"{paragraph}\n\n"
            if len(passage) >= PASSAGE_CHARACTERS:
                yield passage
                passage = ""


def write_rows(path: Path, rows: Iterable[dict[str, Any]]) -> None:
    """Write a JSON Lines file, which appears only when it is complete."""
    partial = path.with_suffix(".partial")
    partial.write_text("".join(f"{json.dumps(row)}\n" for row in rows), encoding="utf-8")
    partial.replace(path)


def write_data(conversations: int) -> None:
    """Write the three kinds of text, the conversations, and the held-out questions."""
    entries = dictionary_entries()
    modules = (
        path for path in LIBRARY.rglob("*.py") if not {"site-packages", "test", "encodings"} & {*path.parts}
    )
    texts = (entries, passages(MANUAL.rglob("*.txt")), passages(modules))
    for source, documents in zip(SOURCES, texts, strict=True):
        write_rows(Path(f"{source}.jsonl"), ({"text": document} for document in documents))
    definitions = dict(match.groups() for entry in entries if (match := DEFINITION.match(entry)))
    words = random.Random(0).sample(sorted(definitions), conversations + QUESTIONS)
    chats = [
        {
            "messages": [
                {"role": "user", "content": f'What does "{word.lower()}" mean?'},
                {"role": "assistant", "content": definitions[word]},
            ]
        }
        for word in words
    ]
    write_rows(Path("chats.jsonl"), chats[QUESTIONS:])
    write_rows(Path("questions.jsonl"), chats[:QUESTIONS])


def start(*words: str) -> psutil.Popen:
    """Print a command of moe-fragment, and start it."""
    print(f"\n$ moe-fragment {shlex.join(words)}", flush=True)
    return psutil.Popen([sys.executable, "-m", "moe_fragment.cli", *words])


def run(*words: str) -> None:
    """Run a command of moe-fragment, and exit if it fails."""
    if code := start(*words).wait():
        sys.exit(code)


def wait_for_step(launcher: psutil.Popen, step: int) -> None:
    """Wait until all clusters have taken a further step of pre-training, and have reached `step`."""
    since = time.time()
    log = None
    while launcher.poll() is None:
        time.sleep(2)
        with contextlib.suppress(RunLogError):  # The clusters have not started their logs yet.
            log = log or RunLog("runs/new")
            log.refresh()
            steps = log.steps.reindex(columns=["step", "cluster", "time"])  # An empty log has no metrics.
            reached = steps[(steps["time"] > since) & (steps["step"] >= step)]
            if reached["cluster"].nunique() == len(log.clusters):
                return
    sys.exit(f"the run has ended before step {step}")


def kill_cluster(launcher: psutil.Popen, name: str) -> None:
    """Kill a cluster's processes without a warning, as a power failure would."""
    print(f"\nkilling cluster {name}; the others train on, and the launcher restarts it", flush=True)
    (cluster,) = (child for child in launcher.children() if name in child.cmdline())
    for process in [*cluster.children(recursive=True), cluster]:
        process.kill()


def pretrain(size: str, latent_size: int, steps: int, overrides: list[str]) -> str:
    """Plan a long run, and cool it down early so that it takes `steps` in all. Return the cool-down's run directory."""
    if not Path("new").exists():
        data = [word for source in SOURCES for word in ("--data", f"{source}.jsonl:1")]
        design = (*PINNED, f"model.config.moe_latent_size={latent_size}")
        run("init", "new", *data, "--size", size, *FLEET, *design, f"train.steps={2 * steps}", *overrides)
    if recipes := sorted(Path("runs/new").glob("cooldown-*.yaml")):
        run("launch", str(recipes[0]))
    else:
        launcher = start("launch", "new")
        try:
            wait_for_step(launcher, steps * 2 // 5)
            if LOST_CLUSTER not in {*RunLog("runs/new").absent["cluster"]}:
                kill_cluster(launcher, LOST_CLUSTER)
            wait_for_step(launcher, steps * 4 // 5)
            run("cooldown", "new")
        except (
            KeyboardInterrupt
        ):  # The launcher has received it too, and a second signal would prevent its save.
            raise SystemExit(130) from None
        except BaseException:
            with contextlib.suppress(psutil.NoSuchProcess):
                launcher.terminate()
            raise
        finally:
            launcher.wait()
    return str(next(path for path in Path("runs").glob("new-cooldown-*") if path.is_dir()))


def ask(directory: str) -> None:
    """Ask the held-out questions with plain transformers, and count the answers that the model ends by itself."""
    from transformers import AutoModelForCausalLM, AutoTokenizer, set_seed

    set_seed(0)  # The export samples by default.
    tokenizer = AutoTokenizer.from_pretrained(directory, trust_remote_code=True)
    model = AutoModelForCausalLM.from_pretrained(directory, trust_remote_code=True)
    ended = 0
    for line in Path("questions.jsonl").read_text(encoding="utf-8").splitlines():
        question = json.loads(line)["messages"][0]
        prompt = tokenizer.apply_chat_template([question], add_generation_prompt=True, return_tensors="pt")
        answer = model.generate(**prompt, max_new_tokens=96)[0, prompt["input_ids"].shape[1] :]
        ended += int(answer[-1]) == tokenizer.eos_token_id
        print(question["content"], tokenizer.decode(answer, skip_special_tokens=True))
    print(f"the model ended {ended} of {QUESTIONS} answers by itself")


def main() -> None:
    """Run every stage whose result is missing."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("directory", type=Path, help="where to keep the data, the runs and the model")
    parser.add_argument("overrides", nargs="*", metavar="FIELD=VALUE", help="recipe fields for pre-training")
    parser.add_argument("--size", default="2M", help="parameters in all (default: %(default)s)")
    parser.add_argument(
        "--latent-size", type=int, default=32, help="width of the experts (default: %(default)s)"
    )
    parser.add_argument("--steps", type=int, default=600, help="steps of pre-training (default: %(default)s)")
    parser.add_argument(
        "--conversations", type=int, default=1200, help="for chat tuning (default: %(default)s)"
    )
    options = parser.parse_intermixed_args()
    if not DICTIONARY.exists() or not MANUAL.exists():
        parser.error("the text is missing; run `sudo apt-get install dict-gcide python3-doc`")
    options.directory.mkdir(parents=True, exist_ok=True)
    os.chdir(options.directory)
    if not Path("questions.jsonl").exists():
        write_data(options.conversations)
    if not Path("chat").exists():
        base = pretrain(options.size, options.latent_size, options.steps, options.overrides)
        run("init", "chat", "--model", base, "--data", "chats.jsonl", *FLEET)
    if not Path("model/config.json").exists():
        run("launch", "chat")
        run("export", "runs/chat", "--out", "model")
    ask("model")


if __name__ == "__main__":
    main()
