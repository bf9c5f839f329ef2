// Front end of the widgets in widget.py: renders a Drawing's figures with the plotly.js bundle from its Library.

const REMOVED_BUTTONS = ["select2d", "lasso2d", "zoomIn2d", "zoomOut2d", "autoScale2d"];
const CONFIG = {
  displaylogo: false,
  responsive: false,
  typesetMath: false, // dollar signs in names are text
  modeBarButtonsToRemove: REMOVED_BUTTONS,
  showSendToCloud: false, // run data must not leave this machine
  plotlyServerURL: "",
};
const NO_TRANSITION = { mode: "immediate", transition: { duration: 0 }, frame: { duration: 0, redraw: false } };
const NO_SHAPE = { type: "path", path: "M 0,0" }; // replaces a deleted shape, which `animate` cannot remove
const PARTS = ["data", "frame", "width", "paper"];
const POLL_MS = 2000;
const LOST_MS = 30000; // a busy kernel replies late; after this long, assume that the request was lost

// The mode bar sits next to the title, where it does not cover the plot.
const STYLE = `
.moe-fragment-figures { display: flex; flex-flow: row wrap; gap: 14px 0; }
.moe-fragment-heading { padding: 4px 112px 4px 6px; min-height: 30px; line-height: 1.35; overflow-wrap: anywhere; }
.moe-fragment-title { font-weight: 600; font-size: 14px; }
.moe-fragment-caption { font-size: 12px; opacity: 0.8; }
.moe-fragment-figures .modebar-container { top: -30px !important; }
`;

async function load(library) {
  const packed = new Blob([library.get("script")]).stream();
  const script = await new Response(packed.pipeThrough(new DecompressionStream("gzip"))).text();
  const module = { exports: {} };
  new Function("module", "exports", "define", script)(module, module.exports, undefined);
  return module.exports;
}

// A Library loads plotly.js while the kernel is still computing figures. After a page reload, a Drawing fetches it.
function initialize({ model }) {
  const name = model.get("library");
  window.moeFragmentPlotly ??= name ? model.widget_manager.get_model(name).then(load) : load(model);
}

// Decode binary arrays once. plotly.js would decode them on every access and treat them as changed.
function parse(text) {
  const traces = JSON.parse(text);
  for (const trace of traces)
    for (const [name, part] of Object.entries(trace)) if (part?.binary) trace[name] = decodeArray(part);
  return traces;
}

function decodeArray({ shape: [rows, columns], binary }) {
  const text = atob(binary);
  const bytes = new Uint8Array(text.length);
  for (let place = 0; place < text.length; place++) bytes[place] = text.charCodeAt(place);
  const all = new Float64Array(bytes.buffer);
  if (!columns) return all;
  return Array.from({ length: rows }, (_, row) => all.subarray(row * columns, (row + 1) * columns));
}

// plotly.js stores visibility in the traces, so give it shallow copies. Shared arrays count as unchanged.
const copy = (traces) => traces.map((trace) => ({ ...trace }));

// JSON replacer that keeps only array lengths. A changed length needs a full redraw: empty traces have no legend entry,
// and `animate` leaves new bars black.
const lengthsOnly = (key, part) => (key && typeof part === "object" && part?.length >= 0 ? part.length : part);

// Return the effective background colour of an element, whatever the host application and theme.
function backgroundOf(element) {
  for (let at = element; at; at = at.parentElement) {
    const colour = getComputedStyle(at).backgroundColor;
    if (colour.startsWith("rgb") && !colour.endsWith(", 0)")) return colour;
  }
  return "rgb(255, 255, 255)";
}

function isDark(colour) {
  const [red, green, blue] = colour.match(/[\d.]+/g).map(Number);
  return 0.2126 * red + 0.7152 * green + 0.0722 * blue < 128;
}

// Substitute dark-theme colours in colour attributes only, leaving text unchanged.
function recolour(part, darkColours) {
  const darken = (value) => {
    if (Array.isArray(value)) return value.map(darken);
    return value?.[0] === "#" ? (darkColours[value.slice(0, 7)] ?? value.slice(0, 7)) + value.slice(7) : value;
  };
  for (const [name, value] of Object.entries(part)) {
    if (/color(scale)?$/.test(name)) part[name] = darken(value);
    else if (value && typeof value === "object" && !ArrayBuffer.isView(value)) recolour(value, darkColours);
  }
  return part;
}

// Create one figure. Its `draw` method renders it again if the model has changed.
function figure(model, name, wide, theme) {
  const place = document.createElement("div");
  const plot = document.createElement("div");
  const [heading, title, caption] = ["heading", "title", "caption"].map((what) => {
    const part = document.createElement("div");
    part.className = `moe-fragment-${what}`;
    return part;
  });
  plot.className = `moe-fragment-panel-${name}`;
  const { height } = JSON.parse(model.get(`layout_${name}`));
  Object.assign(place.style, { flex: `1 1 ${wide ? 100 : 46}%`, minWidth: "min(420px, 100%)" });
  plot.style.minHeight = `${height}px`;
  heading.append(title, caption);
  place.append(heading, plot);
  let visible = false;
  let width = 0; // cached, because measuring it forces a page layout
  let busy = false;
  let drawn = {};
  let revision = 0;
  const now = () => ({
    data: model.get(`data_${name}`),
    frame: model.get(`layout_${name}`),
    width,
    paper: theme.paper,
  });

  function updateHeading() {
    [title.textContent, caption.textContent] = JSON.parse(model.get(`heading_${name}`));
    heading.style.display = title.textContent || caption.textContent ? "" : "none";
  }

  // Render only visible figures, and skip to the latest specification if several arrive during a render.
  async function draw() {
    updateHeading();
    if (busy || !visible || !width) return;
    busy = true;
    try {
      const plotly = await window.moeFragmentPlotly;
      for (let wanted = now(); PARTS.some((part) => wanted[part] !== drawn[part]); wanted = now()) {
        const before = drawn;
        drawn = wanted;
        const darkColours = isDark(drawn.paper) ? model.get("dark_colours") : {};
        const dataChanged = drawn.data !== before.data || drawn.paper !== before.paper;
        const { shapes, ...baseLayout } = recolour(JSON.parse(drawn.frame), darkColours);
        drawn.traces = dataChanged ? recolour(parse(drawn.data), darkColours) : before.traces;
        drawn.baseLayout = JSON.stringify([drawn.width, drawn.paper, baseLayout]);
        // Axes, legend and colour bar depend on this signature. Fixed axes do not depend on the array values.
        const fixed = [baseLayout.xaxis, baseLayout.yaxis].every((axis) => axis?.range || axis?.autorangeoptions);
        drawn.signature = !dataChanged ? before.signature : fixed ? JSON.stringify(drawn.traces, lengthsOnly) : drawn.data;
        if (drawn.baseLayout === before.baseLayout && drawn.signature === before.signature) {
          for (const { _module } of plot._fullData) _module.animatable = true; // allow partial heatmap updates too
          while (shapes.length < plot.layout.shapes.length) shapes.push(NO_SHAPE);
          const data = dataChanged ? copy(drawn.traces) : [];
          await plotly.animate(plot, { data, layout: { shapes }, traces: [...data.keys()] }, NO_TRANSITION);
        } else {
          revision += 1; // otherwise plotly.js treats arrays of equal length as unchanged
          const paper = { paper_bgcolor: drawn.paper, plot_bgcolor: drawn.paper };
          const layout = { ...baseLayout, ...paper, shapes, width, uirevision: "same", datarevision: revision };
          await plotly.react(plot, copy(drawn.traces), layout, CONFIG);
        }
        if (!plot.classList.contains("moe-fragment-drawn")) {
          plot.classList.add("moe-fragment-drawn");
          plot.on("plotly_click", ({ points: [point] }) => model.send({ clicked: [name, `${point.customdata}`] }));
        }
      }
    } finally {
      busy = false;
    }
  }

  const sizes = new ResizeObserver((entries) => {
    width = Math.floor(entries.at(-1).contentRect.width);
    draw();
  });
  sizes.observe(plot);
  const visibility = new IntersectionObserver((entries) => {
    visible = entries.at(-1).isIntersecting;
    if (visible) theme.check();
    draw();
  });
  visibility.observe(plot);
  return {
    place,
    draw,
    end() {
      sizes.disconnect();
      visibility.disconnect();
      window.moeFragmentPlotly?.then((plotly) => plotly.purge(plot));
    },
  };
}

// Call `changed` whenever the background colour changes. `check` tests for a change immediately.
function watchTheme(element, changed) {
  const theme = {
    paper: "rgb(255, 255, 255)",
    check() {
      const paper = backgroundOf(element);
      if (paper === theme.paper) return;
      theme.paper = paper;
      changed();
    },
    end() {
      program.disconnect();
      system.removeEventListener("change", theme.check);
    },
  };
  const program = new MutationObserver(() => requestAnimationFrame(theme.check));
  program.observe(document.body, { attributes: true });
  const system = matchMedia("(prefers-color-scheme: dark)");
  system.addEventListener("change", theme.check);
  return theme;
}

// Widget messages can be lost on a busy machine. The page therefore reports its figure version, and the kernel resends
// the full state if it is newer. Polling is frequent after a change or user input, and then backs off.
function pollVersion(model) {
  let version = model.get("version");
  let missed = false; // whether a version was skipped, so that its changes are missing
  let promised = version;
  let pause = POLL_MS;
  let due = Date.now() + pause;
  let requestedAt = 0; // time of the pending request, or 0
  const resetBackoff = () => {
    pause = POLL_MS;
    due = Date.now() + pause;
  };
  const changed = () => {
    const next = model.get("version");
    missed = next !== promised && (missed || next !== version + 1);
    version = next;
    resetBackoff();
  };
  const answered = ({ sent }) => {
    if (sent === undefined) return;
    requestedAt = 0;
    promised = sent;
    missed &&= sent !== version;
  };
  const poll = () => {
    if (document.hidden || Date.now() < due || Date.now() - requestedAt < LOST_MS) return;
    pause = Math.min(2 * pause, LOST_MS);
    requestedAt = Date.now();
    due = requestedAt + pause;
    try {
      model.send({ has: missed ? -1 : version });
    } catch {
      clearInterval(timer); // the kernel has shut down
    }
  };
  const timer = setInterval(poll, POLL_MS / 2);
  const inputEvents = ["pointerup", "keyup", "change"];
  model.on("change:version", changed);
  model.on("msg:custom", answered);
  inputEvents.forEach((type) => document.addEventListener(type, resetBackoff, true));
  return () => {
    clearInterval(timer);
    model.off("change:version", changed);
    model.off("msg:custom", answered);
    inputEvents.forEach((type) => document.removeEventListener(type, resetBackoff, true));
  };
}

// anywidget 0.11 drops all messages to a widget that took over two seconds to initialize, which happens on a busy
// machine. Route messages directly to its base class instead.
async function attachMessageHandler(model) {
  const widget = await model.widget_manager.get_model(model.get("widget_id"));
  const handle = Object.getPrototypeOf(Object.getPrototypeOf(widget))._handle_comm_msg;
  widget.comm?.on_msg((message) => handle.call(widget, message));
}

function render({ model, el }) {
  const draw = () => figures.forEach((one) => one.draw());
  const theme = watchTheme(el, draw);
  const figures = Object.entries(model.get("wide")).map(([name, wide]) => figure(model, name, wide, theme));
  const style = document.createElement("style");
  style.textContent = STYLE;
  const rows = document.createElement("div"); // Jupyter applies its own styles to `el`
  rows.className = "moe-fragment-figures";
  rows.append(...figures.map(({ place }) => place));
  el.append(style, rows);
  draw();
  model.on("change", draw);
  attachMessageHandler(model);
  const end = pollVersion(model);
  return () => {
    end();
    theme.end();
    model.off("change", draw);
    figures.forEach((one) => one.end());
  };
}

export default { initialize, render };
