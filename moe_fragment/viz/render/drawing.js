// Draws the figures of a Drawing with the plotly.js that its Library carries.

const BUTTONS_LESS = ["select2d", "lasso2d", "zoomIn2d", "zoomOut2d", "autoScale2d"];
const CONFIG = {
  displaylogo: false,
  responsive: false,
  modeBarButtonsToRemove: BUTTONS_LESS,
  showSendToCloud: false, // nothing that a run recorded leaves this machine
  plotlyServerURL: "",
};
const AT_ONCE = { mode: "immediate", transition: { duration: 0 }, frame: { duration: 0, redraw: false } };
const NO_SHAPE = { type: "path", path: "M 0,0" }; // in place of one that is gone, because `animate` removes none
const PARTS = ["data", "frame", "width", "paper"];
const ASK_MS = 2000;
const LOST_MS = 30000; // a kernel that is busy answers later; one that has not by then may never have been asked

// The icons are beside the words above a figure, where they hide nothing.
const STYLE = `
.moe-fragment-figures { display: flex; flex-flow: row wrap; gap: 14px 0; }
.moe-fragment-words { padding: 4px 112px 4px 6px; min-height: 30px; line-height: 1.35; overflow-wrap: anywhere; }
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

// Of a Library, while the kernel still computes the figures; of a Drawing that a page finds again, by asking for it.
function initialize({ model }) {
  const name = model.get("library");
  window.moeFragmentPlotly ??= name ? model.widget_manager.get_model(name).then(load) : load(model);
}

// With long lists decoded: plotly.js would do it each time it looks at them, and take them for new ones.
function parse(text) {
  const traces = JSON.parse(text);
  for (const trace of traces)
    for (const [name, part] of Object.entries(trace)) if (part?.binary) trace[name] = numbers(part);
  return traces;
}

function numbers({ shape: [rows, columns], binary }) {
  const text = atob(binary);
  const bytes = new Uint8Array(text.length);
  for (let place = 0; place < text.length; place++) bytes[place] = text.charCodeAt(place);
  const all = new Float64Array(bytes.buffer);
  if (!columns) return all;
  return Array.from({ length: rows }, (_, row) => all.subarray(row * columns, (row + 1) * columns));
}

// For plotly.js to write into: it notes there what a reader hid. The lists are the same, which it takes for no change.
const copy = (traces) => traces.map((trace) => ({ ...trace }));

// With only the lengths of lists: a trace without any is not in the legend, and `animate` leaves new bars black.
const rough = (key, part) => (key && typeof part === "object" && part?.length >= 0 ? part.length : part);

// Colour of what is behind an element, whichever theme of whichever program paints it.
function paperOf(element) {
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

// Puts the twins of colours in their place, wherever plotly.js reads a colour and nowhere else: texts stay as they are.
function recolour(part, twins) {
  const twin = (value) => {
    if (Array.isArray(value)) return value.map(twin);
    return value?.[0] === "#" ? (twins[value.slice(0, 7)] ?? value.slice(0, 7)) + value.slice(7) : value;
  };
  for (const [name, value] of Object.entries(part)) {
    if (/color(scale)?$/.test(name)) part[name] = twin(value);
    else if (value && typeof value === "object" && !ArrayBuffer.isView(value)) recolour(value, twins);
  }
  return part;
}

// One figure, drawn anew by `draw` whenever the model says something else about it.
function figure(model, name, wide, theme) {
  const place = document.createElement("div");
  const plot = document.createElement("div");
  const [words, title, caption] = ["words", "title", "caption"].map((what) => {
    const part = document.createElement("div");
    part.className = `moe-fragment-${what}`;
    return part;
  });
  plot.className = `moe-fragment-panel-${name}`;
  const { height } = JSON.parse(model.get(`layout_${name}`));
  Object.assign(place.style, { flex: `1 1 ${wide ? 100 : 46}%`, minWidth: "min(420px, 100%)" });
  plot.style.minHeight = `${height}px`;
  words.append(title, caption);
  place.append(words, plot);
  let seen = false;
  let width = 0; // kept, because to ask for it makes the browser lay out the whole page
  let busy = false;
  let drawn = {};
  let revision = 0;
  const now = () => ({
    data: model.get(`data_${name}`),
    frame: model.get(`layout_${name}`),
    width,
    paper: theme.paper,
  });

  function tell() {
    [title.textContent, caption.textContent] = JSON.parse(model.get(`words_${name}`));
    words.style.display = title.textContent || caption.textContent ? "" : "none";
  }

  // Only what a reader sees is drawn, and of the specifications that come while one is drawn only the newest.
  async function draw() {
    tell();
    if (busy || !seen || !width) return;
    busy = true;
    try {
      const plotly = await window.moeFragmentPlotly;
      for (let wanted = now(); PARTS.some((part) => wanted[part] !== drawn[part]); wanted = now()) {
        const before = drawn;
        drawn = wanted;
        const twins = isDark(drawn.paper) ? model.get("twins") : {};
        const news = drawn.data !== before.data || drawn.paper !== before.paper;
        const { shapes, ...around } = recolour(JSON.parse(drawn.frame), twins);
        drawn.traces = news ? recolour(parse(drawn.data), twins) : before.traces;
        drawn.around = JSON.stringify([drawn.width, drawn.paper, around]);
        // What axes, legend and colour bar follow. If the axes are fixed they do not follow the lists of the traces.
        const fixed = [around.xaxis, around.yaxis].every((axis) => axis?.range || axis?.autorangeoptions);
        drawn.followed = !news ? before.followed : fixed ? JSON.stringify(drawn.traces, rough) : drawn.data;
        if (drawn.around === before.around && drawn.followed === before.followed) {
          for (const { _module } of plot._fullData) _module.animatable = true; // cells too can be drawn alone
          while (shapes.length < plot.layout.shapes.length) shapes.push(NO_SHAPE);
          const data = news ? copy(drawn.traces) : [];
          await plotly.animate(plot, { data, layout: { shapes }, traces: [...data.keys()] }, AT_ONCE);
        } else {
          revision += 1; // or plotly.js takes lists of the same length for the same
          const paper = { paper_bgcolor: drawn.paper, plot_bgcolor: drawn.paper };
          const layout = { ...around, ...paper, shapes, width, uirevision: "same", datarevision: revision };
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
  const sight = new IntersectionObserver((entries) => {
    seen = entries.at(-1).isIntersecting;
    if (seen) theme.look();
    draw();
  });
  sight.observe(plot);
  return {
    place,
    draw,
    end() {
      sizes.disconnect();
      sight.disconnect();
      window.moeFragmentPlotly?.then((plotly) => plotly.purge(plot));
    },
  };
}

// Calls `changed` whenever the paper has another colour; `look` says that it may have.
function follow(element, changed) {
  const theme = {
    paper: "rgb(255, 255, 255)",
    look() {
      const paper = paperOf(element);
      if (paper === theme.paper) return;
      theme.paper = paper;
      changed();
    },
    end() {
      program.disconnect();
      system.removeEventListener("change", theme.look);
    },
  };
  const program = new MutationObserver(() => requestAnimationFrame(theme.look));
  program.observe(document.body, { attributes: true });
  const system = matchMedia("(prefers-color-scheme: dark)");
  system.addEventListener("change", theme.look);
  return theme;
}

// On a busy machine a message may never arrive. So the page says now and then which version of the figures it has, and a
// kernel that is further sends them whole: soon after each change and each thing that a reader does, later seldom.
function keepUp(model) {
  let version = model.get("version");
  let missed = false; // a version between the last two, with what only that one said
  let promised = version;
  let pause = ASK_MS;
  let due = Date.now() + pause;
  let asked = 0; // when, if there is no answer yet
  const soon = () => {
    pause = ASK_MS;
    due = Date.now() + pause;
  };
  const changed = () => {
    const next = model.get("version");
    missed = next !== promised && (missed || next !== version + 1);
    version = next;
    soon();
  };
  const answered = ({ sent }) => {
    if (sent === undefined) return;
    asked = 0;
    promised = sent;
    missed &&= sent !== version;
  };
  const ask = () => {
    if (document.hidden || Date.now() < due || Date.now() - asked < LOST_MS) return;
    pause = Math.min(2 * pause, LOST_MS);
    asked = Date.now();
    due = asked + pause;
    try {
      model.send({ has: missed ? -1 : version });
    } catch {
      clearInterval(timer); // its kernel is gone
    }
  };
  const timer = setInterval(ask, ASK_MS / 2);
  const deeds = ["pointerup", "keyup", "change"];
  model.on("change:version", changed);
  model.on("msg:custom", answered);
  deeds.forEach((deed) => document.addEventListener(deed, soon, true));
  return () => {
    clearInterval(timer);
    model.off("change:version", changed);
    model.off("msg:custom", answered);
    deeds.forEach((deed) => document.removeEventListener(deed, soon, true));
  };
}

// anywidget (0.11) drops every message to a widget that took more than two seconds to begin, as on a busy machine. So they
// go past it, to the class that its own is built on.
async function hear(model) {
  const own = await model.widget_manager.get_model(model.get("own"));
  const handle = Object.getPrototypeOf(Object.getPrototypeOf(own))._handle_comm_msg;
  own.comm?.on_msg((message) => handle.call(own, message));
}

function render({ model, el }) {
  const draw = () => figures.forEach((one) => one.draw());
  const theme = follow(el, draw);
  const figures = Object.entries(model.get("wide")).map(([name, wide]) => figure(model, name, wide, theme));
  const style = document.createElement("style");
  style.textContent = STYLE;
  const rows = document.createElement("div"); // because Jupyter has its own styles for `el`
  rows.className = "moe-fragment-figures";
  rows.append(...figures.map(({ place }) => place));
  el.append(style, rows);
  draw();
  model.on("change", draw);
  hear(model);
  const end = keepUp(model);
  return () => {
    end();
    theme.end();
    model.off("change", draw);
    figures.forEach((one) => one.end());
  };
}

export default { initialize, render };
