"""Drives JupyterLab in a headless Chromium that can only reach localhost.

    notebook = lab.open("from moe_fragment.viz import TrafficView", f"TrafficView({str(run)!r})")
    notebook.run()
    before = notebook.drawn("matrix")            # what the panel named "matrix" shows, as text
    notebook.drag("step", -3)                    # a control by its name in `View.state`
    notebook.changed("matrix", before)           # waits until it shows something else
    notebook.screenshot("traffic.png")
    notebook.close()                             # fails on console errors or external requests

These helpers scale their timeouts to the machine; use `scale_timeout` for direct Playwright calls.
Loading JupyterLab and importing the package dominate test time, so unnamed notebooks share one tab and one kernel,
which is reset between tests.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from urllib.parse import urlsplit

import nbformat
from playwright.sync_api import Locator, Page, expect, sync_playwright
from playwright.sync_api import TimeoutError as PageTimeoutError

from tests.notebooks.server import wait_for_server
from tests.patience import scale_timeout
from tests.warm import warm

ROOT = Path(__file__).parents[2]
_LOCAL = ("localhost", "127.0.0.1", "")
_BROWSERS = ("chromium", "chromium-browser", "google-chrome")
_FLAGS = (
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE localhost, EXCLUDE 127.0.0.1",
)
INIT_TIMEOUT_ERROR = "[anywidget] Failed to initialize model."
"""Logged when a widget takes over two seconds to initialize, although it works; see `test_drawing_browser.py`."""
_PANEL = ".jp-OutputArea .moe-fragment-panel-"
_FIGURE_HTML = """[...panel.parentElement.querySelectorAll(".moe-fragment-heading, .main-svg")]
    .map(part => part.innerHTML).join("")"""
"""A JavaScript expression for the rendered HTML of a figure."""
_WINDOW = {"width": 1400, "height": 1000}
_RESET_KERNEL = """
from ipywidgets import Widget
for widget in reversed([*Widget.widgets.values()]):  # views before their children
    widget.close()
get_ipython().reset()
"""
"""Code that resets the shared kernel between two notebooks."""
_SETTINGS = {
    "@jupyterlab/apputils-extension:notification": {"fetchNews": "false", "checkForUpdates": False},
    "@jupyterlab/notebook-extension:tracker": {"windowingMode": "none"},  # also render off-screen cells
}


class Lab:
    """An isolated JupyterLab server and a browser.

    Args:
        home: an empty directory; the server serves its `notebooks` subdirectory.
        cold: whether to disable warm starts, so that ranks and kernels descend from the process that starts them.
    """

    def __init__(self, home: Path, *, cold: bool = False) -> None:
        self.notebooks = home / "notebooks"
        self.notebooks.mkdir(parents=True)
        settings = home / "settings"
        for plugin, values in _SETTINGS.items():
            package, name = plugin.split(":")
            place = settings / package
            place.mkdir(parents=True, exist_ok=True)
            (place / f"{name}.jupyterlab-settings").write_text(json.dumps(values))
        # Kernels listen on Unix sockets here, whose paths must be short. With TCP, another test could take a kernel's
        # port between its choice and its use.
        self._runtime = tempfile.TemporaryDirectory()
        env = {
            "JUPYTER_CONFIG_DIR": str(home / "config"),
            "JUPYTER_RUNTIME_DIR": self._runtime.name,
            "JUPYTERLAB_SETTINGS_DIR": str(settings),
            "JUPYTERLAB_WORKSPACES_DIR": str(home / "workspaces"),
            **({} if cold else warm()),
            "OMP_NUM_THREADS": "1",
        }
        env["PYTHONPATH"] = os.pathsep.join([*filter(None, [env.get("PYTHONPATH")]), str(ROOT)])
        self._log = (home / "server.log").open("w")
        self._server = subprocess.Popen(
            [sys.executable, "-m", "jupyterlab", "--no-browser", "--allow-root", "--ServerApp.port=0",
             "--ServerApp.ip=127.0.0.1", f"--ServerApp.root_dir={self.notebooks}",
             "--LabApp.expose_app_in_browser=True", "--LabApp.news_url=None", "--KernelManager.transport=ipc"],
            env={**os.environ, **env}, stdout=self._log, stderr=self._log, start_new_session=True,
        )  # fmt: skip
        try:
            runtime = Path(self._runtime.name)
            self._url, self._token = wait_for_server(self._server, runtime, Path(self._log.name))
            self._playwright = sync_playwright().start()
            browser = next(info for name in _BROWSERS if (info := shutil.which(name)))
            self._browser = self._playwright.chromium.launch(executable_path=browser, args=list(_FLAGS))
            # A shared context lets all tabs use the cached JupyterLab scripts.
            self._context = self._browser.new_context(viewport=_WINDOW)
            self._context.set_default_timeout(scale_timeout(30_000))
            expect.set_options(timeout=scale_timeout(5_000))
        except BaseException:
            self._end_server()
            raise
        self._shared: Notebook | None = None

    def open(self, *cells: str, name: str | None = None, lacks: str | None = None) -> Notebook:
        """Open a notebook with these code cells. A `name` gives it its own file, tab and kernel."""
        notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(cell) for cell in cells])
        notebook.metadata["kernelspec"] = {"name": "python3", "display_name": "Python 3"}  # skips a dialog
        if name is not None:
            nbformat.write(notebook, self.notebooks / name)
            return self.show(name, lacks)
        shared, self._shared = self._shared, None
        if shared is not None and not shared.free:
            shared.end()  # its test failed
            shared = None
        self._shared = shared or self.open(*cells, name=f"{time.time_ns()}.ipynb")
        self._shared.shared, self._shared.free = True, False
        self._shared.fill(notebook)
        return self._shared

    def show(self, name: str, lacks: str | None = None) -> Notebook:
        """Open an existing notebook in a new tab, blocking the JupyterLab extension named by `lacks`."""
        page = self._context.new_page()
        if lacks is not None:
            page.route(f"**/extensions/{lacks}/**", lambda route: route.abort())
        notebook = Notebook(page)
        page.goto(f"{self._url}lab/workspaces/{time.time_ns()}/tree/{name}?token={self._token}")
        page.wait_for_selector(".jp-Notebook .jp-Cell", timeout=scale_timeout(60_000))
        return notebook

    def close(self) -> None:
        """Shut down the browser, the server and its kernels."""
        if self._server.poll() is not None:
            return
        self._browser.close()
        self._playwright.stop()
        self._end_server()

    def _end_server(self) -> None:
        # SIGINT would ask for confirmation. SIGTERM also shuts down the kernels.
        self._server.send_signal(signal.SIGTERM)
        try:
            self._server.wait(scale_timeout(20))
        except subprocess.TimeoutExpired:
            os.killpg(self._server.pid, signal.SIGKILL)
            self._server.wait()
        self._log.close()
        self._runtime.cleanup()


class Notebook:
    """A notebook in a browser tab. A `shared` tab and its kernel are reused once they are `free`."""

    def __init__(self, page: Page) -> None:
        self.page = page
        self.shared = self.free = False
        self.errors: list[str] = []
        self.outside: list[str] = []
        page.on("console", lambda m: self.errors.append(m.text) if m.type == "error" else None)
        page.on("pageerror", lambda error: self.errors.append(str(error)))
        page.on("request", self._request)

    def fill(self, notebook: nbformat.NotebookNode) -> None:
        """Replace the open notebook's cells with those of `notebook`."""
        self.page.evaluate(
            "notebook => window.jupyterapp.shell.currentWidget.content.model.fromJSON(notebook)", notebook
        )
        self.page.set_viewport_size(_WINDOW)

    def run(self, timeout_s: float = 60.0) -> None:
        """Run all cells and wait for the last; a cell that fails is an AssertionError with its output."""
        self.page.wait_for_function("() => window.jupyterapp.restored.then(() => true)")
        # Running before the kernel is idle would open the kernel selection dialog.
        self.page.wait_for_function(
            "() => window.jupyterapp.shell.currentWidget?.sessionContext?.session?.kernel?.status === 'idle'",
            timeout=scale_timeout(60_000),
        )
        # Clear saved execution counts, which are used below to detect completion.
        self.page.evaluate("() => window.jupyterapp.commands.execute('notebook:clear-all-cell-outputs')")
        self.page.evaluate("() => void window.jupyterapp.commands.execute('notebook:run-all-cells')")
        cells = self.page.locator(".jp-Notebook .jp-CodeCell").count()
        self.page.wait_for_function(
            "count => [...document.querySelectorAll('.jp-CodeCell .jp-InputPrompt')]"
            ".filter(prompt => /\\[\\d+\\]/.test(prompt.textContent)).length === count",
            arg=cells,
            polling=100,
            timeout=scale_timeout(timeout_s) * 1000,
        )
        failed = self.page.evaluate(
            "() => [...window.jupyterapp.shell.currentWidget.content.model.cells]"
            ".flatMap(cell => cell.toJSON().outputs ?? []).filter(output => output.output_type === 'error')"
            ".map(output => `${output.ename}: ${output.evalue}`)"
        )
        assert not failed, "\n".join(failed)

    def control(self, name: str) -> Locator:
        """Locate a view's control by its name in `View.state`."""
        return self.page.locator(f".jp-OutputArea .moe-fragment-control-{name}").first

    def panel(self, name: str, view: int = 0) -> Locator:
        """Locate a figure by its name in `View.panels` and the index of its view."""
        return self.page.locator(_PANEL + name).nth(view)

    def drawn(self, name: str, view: int = 0) -> str:
        """Wait for a figure to render and return its HTML, including title and caption."""
        panel = self.panel(name, view)
        panel.scroll_into_view_if_needed()  # off-screen figures are not rendered
        panel.locator(".main-svg").first.wait_for(timeout=scale_timeout(30_000))
        return panel.evaluate(f"panel => {_FIGURE_HTML}")

    def theme(self, name: str) -> None:
        """Switch the JupyterLab theme to `Light` or `Dark`."""
        self.page.evaluate(
            "theme => window.jupyterapp.commands.execute('apputils:change-theme', { theme })",
            f"JupyterLab {name}",
        )

    def changed(self, name: str, before: str, timeout_s: float = 15.0, view: int = 0) -> str:
        """Wait until a figure's HTML differs from `before`, and return the new HTML."""
        self.drawn(name, view)
        try:
            self.page.wait_for_function(
                f"([panel, before]) => {_FIGURE_HTML} !== before",
                arg=[self.panel(name, view).element_handle(), before],
                polling=100,
                timeout=scale_timeout(timeout_s) * 1000,
            )
        except PageTimeoutError as error:
            raise AssertionError(
                f"figure {name} did not change within {scale_timeout(timeout_s):g} s"
            ) from error
        return self.drawn(name, view)

    def drag(self, name: str, steps: int) -> None:
        """Move a slider by `steps` positions with the arrow keys."""
        handle = self.control(name).locator(".noUi-handle").first
        handle.focus()
        for _ in range(abs(steps)):
            handle.press("ArrowRight" if steps > 0 else "ArrowLeft")

    def choose(self, name: str, label: str) -> None:
        """Choose an entry of a drop-down list."""
        self.control(name).locator("select").select_option(label=label)

    def screenshot(self, path: Path | str, view: int = 0) -> None:
        """Take a screenshot of an entire view, enlarging the window to fit it."""
        place = self.page.locator(".jp-OutputArea .moe-fragment-view").nth(view)
        height = place.evaluate("view => view.scrollHeight")
        self.page.set_viewport_size({"width": 1400, "height": int(height) + 300})
        self.page.mouse.move(0, 0)
        place.scroll_into_view_if_needed()
        self.page.wait_for_function(
            "view => [...view.querySelectorAll('[class*=moe-fragment-panel-]')]"
            ".every(panel => panel.classList.contains('moe-fragment-drawn'))",
            arg=place.element_handle(),
        )
        self.page.wait_for_timeout(500)  # let hover labels fade and the layout settle
        place.screenshot(path=str(path))

    def ask(self, code: str = "") -> None:
        """Execute code in the kernel after all pending widget messages, and wait for it."""
        self.page.evaluate(
            "code => window.jupyterapp.shell.currentWidget.sessionContext.session.kernel"
            ".requestExecute({ code, silent: true }).done.then(({ content }) => {"
            " if (content.status !== 'ok') console.error(content.evalue); })",
            code,
        )

    def save(self) -> str:
        """Save the notebook and return its path relative to `Lab.notebooks`."""
        return self.page.evaluate(
            "() => window.jupyterapp.commands.execute('docmanager:save')"
            ".then(() => window.jupyterapp.shell.currentWidget.context.path)"
        )

    def close(self) -> None:
        """Release the notebook, asserting that the page had no console errors or external requests."""
        if self.shared:
            self.ask(_RESET_KERNEL)
            self.fill(nbformat.v4.new_notebook())
        errors, outside = [error for error in self.errors if error != INIT_TIMEOUT_ERROR], list(self.outside)
        self.free = self.shared and not errors and not outside
        if not self.shared:
            self.end()
        assert not errors, "\n".join(errors)
        assert not outside, "\n".join(outside)

    def end(self) -> None:
        """Shut the kernel down and close the tab."""
        self.page.evaluate("() => window.jupyterapp.shell.currentWidget.sessionContext.shutdown()")
        self.page.close()

    def _request(self, request: object) -> None:
        url = str(getattr(request, "url", ""))
        if urlsplit(url).scheme in ("http", "https", "ws", "wss") and urlsplit(url).hostname not in _LOCAL:
            self.outside.append(url)
