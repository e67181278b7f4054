// The two drawings: the strip of the whole run, and the lanes of a window of it.

const [LEFT, RIGHT, COLUMN, LETTER] = [96, 36, 30, 6.4];
/** Columns after the last step, where the labels that it has set can be read. */
const MARGIN = 3;

/** An element. Texts become text nodes, so none is ever markup. */
function make(tag, attributes = {}, ...children) {
  const isSvg = ['g', 'path', 'rect', 'text', 'circle', 'title'].includes(tag);
  const element = isSvg ? document.createElementNS('http://www.w3.org/2000/svg', tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value == 'function') element.addEventListener(name, value);
    else if (value != null && value !== false) element.setAttribute(name, value);
  }
  element.append(...children.flat().filter(child => child != null && child !== false));
  return element;
}

const tints = new Map([['', 0], ['Follower', 0], ['Leader', 1], ['Candidate', 2], ['PreCandidate', 3], ['holds', 1],
  ['committed', 1], ['accepts', 1], ['booked', 1], ['in', 2], ['waits', 2], ['aborted', 5], ['refuses', 5]]);

/** Labels with the same first word have the same colour. */
function tint(label) {
  const word = label.split(/[ :]/)[0];
  if (!tints.has(word)) tints.set(word, 1 + [...word].reduce((sum, letter) => sum + letter.charCodeAt(0), 0) % 5);
  return `var(--tint${tints.get(word)})`;
}

function fit(text, width) {
  const letters = Math.floor((width - 8) / LETTER);
  return text.length <= letters ? text : letters < 3 ? '' : `${text.slice(0, letters - 1)}…`;
}

function drawStrip(svg, view) {
  const {run, columns} = view;
  const [width, base] = [svg.clientWidth, run.odds.length ? 44 : 14];
  const x = step => LEFT + (width - LEFT - RIGHT) * view.position(step) / Math.max(1, columns.length - 1);
  const curve = run.odds.map(([step, fails, tries]) => `L${x(step)} ${base - 36 * fails / tries}`).join('');
  const ticks = new Set(run.events.filter(event => ['crash', 'pause', 'links'].includes(event.kind) && event.step <= view.horizon)
    .map(event => Math.round(x(event.step))));
  const [from, to] = [columns[view.first], columns[Math.min(view.first + view.width, columns.length) - 1]].map(x);
  svg.style.height = `${base + 14}px`;
  svg.replaceChildren(make('g', {},
    make('rect', {x: from - 2, y: 2, width: to - from + 4, height: base + 10, rx: 3, fill: 'var(--now-back)'}),
    curve && make('path', {d: `M${LEFT} ${base}${curve}V${base}Z`, fill: 'var(--bad-back)', stroke: 'var(--bad)'}),
    make('text', {y: curve ? 20 : base + 3, class: 'dim'}, curve ? 'fails again' : 'whole run'),
    curve && [make('text', {y: 34, class: 'dim'}, 'from here'), make('text', {x: width - 26, y: 12, class: 'dim'}, 'all')],
    make('path', {d: `M${LEFT} ${base}H${width - RIGHT}`, stroke: 'var(--dim)'}),
    make('path', {d: [...ticks].map(at => `M${at} ${base + 2}v7`).join(''), stroke: 'var(--bad)'}, make('title', {}, 'faults')),
    view.isViolationVisible && make('text', {x: x(run.last) + 6, y: base + 5, class: 'bad name'}, '!'),
    make('path', {d: `M${x(view.cursor)} 2V${base + 12}`, stroke: 'var(--now)', 'stroke-width': 2})));
  svg.onclick = click => {
    const share = (click.offsetX - LEFT) / (width - LEFT - RIGHT);
    view.go(columns[Math.round(Math.max(0, Math.min(1, share)) * (columns.length - 1))]);
  };
}

/** Draws the window of a view. Layers are lists of elements, from back to front. */
class Lanes {
  constructor(svg, view) {
    const {run} = view;
    Object.assign(this, {view, run, width: svg.clientWidth, back: [], bars: [], arrows: [], texts: [], taken: []});
    this.shown = view.columns.slice(view.first, view.first + view.width).filter(step => step <= view.horizon);
    [this.from, this.to] = [this.shown[0] ?? 0, view.columns[view.first + view.width] - 1 || run.last];
    this.to = Math.min(this.to, view.horizon);
    this.spacing = (this.width - LEFT - RIGHT) / Math.max(view.isLive ? view.width : Math.min(view.width, view.columns.length + MARGIN), 8);
    const lanes = [...run.lanes.values()].filter(lane => !view.hidden.has(lane.name));
    const gap = lanes.filter(lane => lane.node).length > 3 ? 62 : 88;
    this.rows = new Map();
    let y = 44 - gap;
    for (const lane of lanes) this.rows.set(lane.name, y += lane.node ? gap : 30);
    const bottom = this.drawRequests(y + 22) + 10;
    this.drawCuts(bottom);
    lanes.forEach(lane => this.drawLane(lane));
    this.drawMarks(bottom);
    this.drawMessages();
    svg.style.height = `${bottom + 20}px`;
    svg.replaceChildren(...this.back, ...this.bars, ...this.arrows, ...this.texts);
  }

  /** The place of a step, which may be outside of the window. */
  place(step) {
    const at = this.view.position(Math.min(step, this.view.horizon)) - this.view.first + (step > this.view.horizon ? MARGIN : 0);
    return LEFT + 14 + at * this.spacing;
  }

  x(step) {
    return Math.max(LEFT, Math.min(this.width - RIGHT + 14, this.place(step)));
  }

  /** The ends of the part of an arrow that is in the window. */
  clip(send, y1, end, y2) {
    const [left, right] = [this.place(send.step), this.place(end.step)];
    const height = (step, y) => left == right ? y : y1 + (y2 - y1) * (this.x(step) - left) / (right - left);
    return [this.x(send.step), height(send.step, y1), this.x(end.step), height(end.step, y2)];
  }

  y(node) {
    return this.rows.get(`n${node}`);
  }

  within(spans) {
    return spans.filter(span => span.to >= this.from && span.from <= this.to);
  }

  /** Writes a text at the first of these places that is free. */
  label(text, places, style = '') {
    const half = text.length * LETTER / 2 + 2;
    const inside = places.map(([x, y]) => [Math.max(LEFT + half, Math.min(this.width - half, x)), y]);
    const place = inside.find(([x, y]) => !this.taken.some(other => Math.abs(other.x - x) < other.half + half && Math.abs(other.y - y) < 12));
    if (!place) return;
    this.taken.push({x: place[0], y: place[1], half});
    this.texts.push(make('text', {x: place[0], y: place[1] + 4, 'text-anchor': 'middle', class: `halo ${style}`}, text));
  }

  bar(from, to, y, height, label, attributes) {
    const [left, width] = [this.x(from), Math.max(2, this.x(to) - this.x(from))];
    return [
      make('rect', {x: left, y: y - height / 2, width, height, rx: 3, stroke: 'var(--back)', ...attributes}, make('title', {}, label)),
      make('text', {x: left + 5, y: y + 4, 'pointer-events': 'none'}, fit(label, width)),
    ];
  }

  drawLane(lane) {
    const y = this.rows.get(lane.name);
    const spans = this.within(lane.spans).filter(span => span.to > span.from && (lane.node || span.label));
    const writes = this.within(lane.writes).map(({from, to}) => `M${this.x(from)} ${y + 9}H${this.x(to)}`);
    this.bars.push(make('g', {class: 'lane', 'data-lane': lane.name, click: () => this.view.onLane?.(lane)},
      make('text', {y: y + 5, class: 'name'}, fit(lane.name, LEFT)),
      make('path', {d: `M${LEFT} ${y}H${this.x(Infinity)}`, stroke: 'var(--line)'}),
      spans.flatMap(({from, to, label, isOff}) => this.bar(from, to, y, 20, label, isOff ? {class: 'off'} : {fill: tint(label)})),
      make('path', {d: writes.join(''), stroke: 'var(--write)', 'stroke-width': 4})));
  }

  /** A bar from each request to its outcome, in up to three rows. Returns the height below them. */
  drawRequests(top) {
    const ends = [];
    for (const {request, outcome} of this.run.requests.values()) {
      if (!outcome || request.step > this.to || outcome.step < this.from || !this.view.isShown(request)) continue;
      const free = ends.findIndex(end => end < request.step);
      const row = free < 0 ? ends.length : free;
      if (row == 3) continue;
      ends[row] = outcome.step;
      const label = `n${request.node} ${request.name}${outcome.step > this.view.horizon ? '' : ` → ${outcome.text.replace(/^.*?reply: /, '')}`}`;
      this.bars.push(...this.bar(request.step, outcome.step, top + 14 + row * 17, 15, label, {fill: 'var(--tint4)'}));
    }
    if (ends.length) this.texts.push(make('text', {y: top + 18, class: 'dim'}, 'requests'));
    return top + (ends.length ? 8 + ends.length * 17 : 0);
  }

  drawCuts(bottom) {
    for (const {from, to, links} of this.within(this.run.cuts).filter(cut => cut.links.length)) {
      const [left, width] = [this.x(from), this.x(to) - this.x(from)];
      const text = `cut: ${describeLinks(links)}`;
      this.back.push(make('rect', {x: left, width, height: bottom, fill: 'var(--bad-back)', opacity: 0.6}, make('title', {}, text)),
        make('text', {x: left + 4, y: 11, class: 'bad'}, fit(text, width)));
    }
  }

  /** Times, timers, requests, faults, the cause, the cursor and the violation. */
  drawMarks(bottom) {
    const {view, run} = this;
    const line = (step, stroke, dash) => make('path', {d: `M${this.x(step)} 0V${bottom}`, stroke, 'stroke-dasharray': dash});
    this.shown.forEach((step, at) => {
      const {micros, events} = view.stepAt(step);
      if (at % Math.ceil(72 / this.spacing) == 0) {
        this.texts.push(make('text', {x: this.x(step), y: bottom + 14, 'text-anchor': 'middle', class: 'dim'}, formatTime(micros)));
      }
      for (const event of events.filter(event => event.node && view.isShown(event))) {
        const [x, y] = [this.x(step), this.y(event.node)];
        if (event.kind == 'wake') this.label('◷', [[x, y - 18]]);
        if (event.kind == 'request' && event.refusal == null) this.label(`▼ ${event.name}`, [-18, 20].map(off => [x + event.name.length * LETTER / 2 + 3, y + off]));
        if (event.kind == 'fault' && !run.isRoutine(event)) this.label(`⚡︎ ${event.text}`.slice(0, 24), [[x, y - 18], [x, y + 19]], 'bad');
      }
    });
    if (run.cause && run.cause.step >= this.from && run.cause.step <= this.to) this.back.push(line(run.cause.step, 'var(--bad)', '2 3'));
    this.back.push(line(view.cursor, 'var(--now)'));
    if (view.isViolationVisible && run.last <= this.to) {
      const [x, y] = [this.x(run.last) + 12, (this.y(run.violation.node) ?? bottom) - 22];
      this.taken.push({x, y, half: 11});
      this.texts.push(make('circle', {cx: x, cy: y, r: 11, fill: 'var(--bad)'}, make('title', {}, run.violation.text)),
        make('text', {x, y: y + 5, 'text-anchor': 'middle', class: 'name', style: 'fill: var(--back)'}, '!'));
    }
  }

  drawMessages() {
    const {view, run} = this;
    const steps = run.steps.slice(bisect(run.steps, step => step.step >= this.from), bisect(run.steps, step => step.step > this.to));
    const frames = new Set(steps.filter(step => view.isColumn.has(step.step)).flatMap(step => step.events.map(event => event.frame)));
    const messages = [...frames].map(frame => run.messages.get(frame)).filter(message => message && view.isShown(message.send));
    const isCurrent = ({send, ends}) => send.frame == view.selected || [send, ...ends].some(event => event.step == view.cursor);
    // Labels that come first get the free places.
    for (const message of [...messages.filter(isCurrent), ...messages.filter(message => !isCurrent(message))].slice(0, 400)) {
      const ends = message.ends.filter(end => end.step <= view.horizon && end.node == message.send.to);
      for (const end of ends.length ? ends : [null]) this.drawMessage(message.send, end, isCurrent(message));
    }
  }

  drawMessage(send, end, isCurrent) {
    const [from, to] = [this.y(send.node), this.y(send.to)];
    const [isLost, side] = [['lost', 'cut'].includes(send.fate) || end?.kind == 'drop', Math.sign(to - from) || 1];
    const [x, y, isOpen] = [this.x(send.step), from + side * 10, !end && !isLost];
    // A message that does not arrive ends on its way.
    const [x1, y1, x2, y2] = end ? this.clip(send, y, end, to - side * (isLost ? 18 : 11))
      : [x, y, isOpen && this.view.isLive ? this.x(this.view.horizon) + COLUMN : x + 12, y + (to - side * 10 - y) * (isOpen ? 0.7 : 0.42)];
    const [d, angle] = [`M${x1} ${y1}L${x2} ${y2}`, Math.atan2(y2 - y1, x2 - x1) * 180 / Math.PI];
    const style = `message${isLost ? ' lost' : ''}${send.frame == this.view.selected || isCurrent && this.view.selected == null ? ' chosen' : ''}`;
    this.arrows.push(make('g', {class: style, 'data-frame': send.frame, click: () => this.view.select(send.frame)},
      make('title', {}, this.run.say(send)), make('path', {d, class: 'grip'}), make('path', {d, class: isLost || isOpen ? 'open' : null}),
      isLost ? make('path', {d: `M${x2 - 4} ${y2 - 4}l8 8m0 -8l-8 8`, 'stroke-width': 1.8})
        : make('path', {d: 'M0 0l-8 -3.5v7z', class: 'tip', transform: `translate(${x2} ${y2}) rotate(${angle})`})));
    const isOnLane = y => [...this.rows.values()].some(row => Math.abs(row - y) < 17);
    const places = [0.5, 0.3, 0.7, 0.2, 0.8].map(share => [x1 + (x2 - x1) * share, y1 + (y2 - y1) * share]);
    const verdict = {true: ' ✓', false: ' ✗'}[send.text.match(/\b(?:granted|commit): (true|false)/)?.[1]] ?? '';
    if (end || !isLost) this.label(send.name + verdict, places.filter(([, y]) => !isOnLane(y)));
  }
}
