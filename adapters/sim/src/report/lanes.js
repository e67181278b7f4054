// The two drawings: the strip of the whole run, and the lanes of a window of it.

const [LEFT, RIGHT, COLUMN, LETTER] = [96, 36, 30, 6.4];
/** Columns after the last step, where the labels that it has set can be read. */
const MARGIN = 3;

/** An element. Texts become text nodes, so none is ever markup. */
function make(tag, attributes = {}, ...children) {
  const isSvg = ['g', 'path', 'rect', 'text', 'circle', 'title'].includes(tag);
  const element = isSvg
    ? document.createElementNS('http://www.w3.org/2000/svg', tag)
    : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value == 'function') element.addEventListener(name, value);
    else if (value != null && value !== false) element.setAttribute(name, value);
  }
  element.append(...children.flat().filter(child => child != null && child !== false));
  return element;
}

const tints = new Map([
  ['', 0],
  ['Follower', 0],
  ['Leader', 1],
  ['Candidate', 2],
  ['PreCandidate', 3],
  ['holds', 1],
  ['committed', 1],
  ['accepts', 1],
  ['booked', 1],
  ['in', 2],
  ['waits', 2],
  ['aborted', 5],
  ['refuses', 5],
]);

/** Labels with the same first word have the same colour. */
function tint(label) {
  const word = label.split(/[ :]/)[0];
  if (!tints.has(word))
    tints.set(word, 1 + ([...word].reduce((sum, letter) => sum + letter.charCodeAt(0), 0) % 5));
  return `var(--tint${tints.get(word)})`;
}

/** A text, or nothing: `accepted [1` or `pr…` would say something else. A long one may end after a word. */
function fit(text, width) {
  const letters = Math.floor((width - 8) / LETTER);
  if (text.length <= letters) return text;
  const words = letters < 24 ? '' : text.slice(0, letters - 1).match(/^[^[({]* /)?.[0];
  return words ? `${words}…` : '';
}

function drawStrip(svg, view) {
  const {run, columns} = view;
  const [width, base] = [svg.clientWidth, 14];
  const x = step => LEFT + ((width - LEFT - RIGHT) * view.position(step)) / Math.max(1, columns.length - 1);
  const ticks = new Set(
    run.events
      .filter(event => ['crash', 'pause', 'links'].includes(event.kind) && event.step <= view.horizon)
      .map(event => Math.round(x(event.step))),
  );
  const [from, to] = [
    columns[view.first],
    columns[Math.min(view.first + view.width, columns.length) - 1],
  ].map(x);
  svg.style.height = `${base + 14}px`;
  svg.replaceChildren(
    make(
      'g',
      {},
      make('rect', {
        x: from - 2,
        y: 2,
        width: to - from + 4,
        height: base + 10,
        rx: 3,
        fill: 'var(--now-back)',
      }),
      make('text', {y: base + 3, class: 'dim'}, 'whole run'),
      make('path', {d: `M${LEFT} ${base}H${width - RIGHT}`, stroke: 'var(--dim)'}),
      make(
        'path',
        {d: [...ticks].map(at => `M${at} ${base + 2}v7`).join(''), stroke: 'var(--bad)'},
        make('title', {}, 'faults'),
      ),
      view.isViolationVisible && make('text', {x: x(run.last) + 6, y: base + 5, class: 'bad name'}, '!'),
      make('path', {d: `M${x(view.cursor)} 2V${base + 12}`, stroke: 'var(--now)', 'stroke-width': 2}),
    ),
  );
  svg.onclick = click => {
    const share = (click.offsetX - LEFT) / (width - LEFT - RIGHT);
    view.go(columns[Math.round(Math.max(0, Math.min(1, share)) * (columns.length - 1))]);
  };
}

/** Draws the window of a view. Layers are lists of elements, from back to front. */
class Lanes {
  constructor(svg, view) {
    const {run} = view;
    Object.assign(this, {
      view,
      run,
      width: svg.clientWidth,
      back: [],
      bars: [],
      arrows: [],
      texts: [],
      taken: [],
    });
    this.shown = view.columns.slice(view.first, view.first + view.width).filter(step => step <= view.horizon);
    [this.from, this.to] = [this.shown[0] ?? 0, view.columns[view.first + view.width] - 1 || run.last];
    this.to = Math.min(this.to, view.horizon);
    this.spacing =
      (this.width - LEFT - RIGHT) /
      Math.max(view.isLive ? view.width : Math.min(view.width, view.columns.length + MARGIN), 8);
    const lanes = [...run.lanes.values()].filter(lane => !view.hidden.has(lane.name));
    const gap = lanes.filter(lane => lane.node).length > 3 ? 62 : 88;
    this.rows = new Map();
    let y = (run.causes.length ? 62 : 44) - gap;
    for (const lane of lanes) this.rows.set(lane.name, (y += lane.node ? gap : 30));
    const bottom = this.drawRequests(y + 22) + 10;
    this.drawCuts(bottom);
    // Labels that come first get the free places.
    this.drawCauses(bottom);
    this.drawMessages(true);
    lanes.forEach(lane => this.drawLane(lane));
    this.drawMarks(bottom);
    this.drawMessages(false);
    svg.style.height = `${bottom + 20}px`;
    svg.replaceChildren(...this.back, ...this.bars, ...this.arrows, ...this.texts);
  }

  /** The place of a step, which may be outside of the window. */
  place(step) {
    const at =
      this.view.position(Math.min(step, this.view.horizon)) -
      this.view.first +
      (step > this.view.horizon ? MARGIN : 0);
    return LEFT + 14 + at * this.spacing;
  }

  x(step) {
    return Math.max(LEFT, Math.min(this.width - RIGHT + 14, this.place(step)));
  }

  /** The ends of the part of an arrow that is in the window. */
  clip(send, y1, end, y2) {
    const [left, right] = [this.place(send.step), this.place(end.step)];
    const height = (step, y) =>
      left == right ? y : y1 + ((y2 - y1) * (this.x(step) - left)) / (right - left);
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
    const half = text.length * LETTER * (style.includes('name') ? 0.68 : 0.5) + 2;
    const inside = places.map(([x, y]) => [Math.max(LEFT + half, Math.min(this.width - half, x)), y]);
    const place = inside.find(
      ([x, y]) =>
        !this.taken.some(other => Math.abs(other.x - x) < other.half + half && Math.abs(other.y - y) < 12),
    );
    if (!place) return;
    this.taken.push({x: place[0], y: place[1], half});
    this.texts.push(
      make('text', {x: place[0], y: place[1] + 4, 'text-anchor': 'middle', class: `halo ${style}`}, text),
    );
  }

  bar(from, to, y, height, label, attributes) {
    const [left, width] = [this.x(from), Math.max(2, this.x(to) - this.x(from))];
    return [
      make(
        'rect',
        {x: left, y: y - height / 2, width, height, rx: 3, stroke: 'var(--back)', ...attributes},
        make('title', {}, label),
      ),
      make('text', {x: left + 5, y: y + 4, 'pointer-events': 'none'}, fit(label, width)),
    ];
  }

  drawLane(lane) {
    const y = this.rows.get(lane.name);
    const spans = this.within(this.view.spans.get(lane.name)).filter(
      span => span.to > span.from && (lane.node || span.label),
    );
    for (const {from, to, label} of spans.filter(span => span.label && lane.node && span.from >= this.from)) {
      const above = [this.x(from) + (label.length * LETTER) / 2, y - 18];
      if (label.length < 40 && !fit(label, this.x(to) - this.x(from))) this.label(label, [above], 'dim');
    }
    const writes = this.within(lane.writes).map(({from, to}) => `M${this.x(from)} ${y + 9}H${this.x(to)}`);
    this.bars.push(
      make(
        'g',
        {class: 'lane', 'data-lane': lane.name, click: () => this.view.onLane?.(lane)},
        make('text', {y: y + 5, class: 'name'}, lane.name),
        make('path', {d: `M${LEFT} ${y}H${this.x(Infinity)}`, stroke: 'var(--line)'}),
        spans.flatMap(({from, to, label, isOff}) =>
          this.bar(from, to, y, 20, label, isOff ? {class: 'off'} : {fill: tint(label)}),
        ),
        make('path', {d: writes.join(''), stroke: 'var(--write)', 'stroke-width': 4}),
      ),
    );
  }

  /** A bar from each request to its outcome, in up to three rows. Returns the height below them. */
  drawRequests(top) {
    const ends = [];
    for (const {request, outcome} of this.run.requests.values()) {
      if (!outcome || request.step > this.to || outcome.step < this.from || !this.view.isShown(request))
        continue;
      const free = ends.findIndex(end => end < request.step);
      const row = free < 0 ? ends.length : free;
      if (row == 3) continue;
      ends[row] = outcome.step;
      const reply = outcome.step > this.view.horizon ? '' : ` → ${outcome.text.replace(/^.*?reply: /, '')}`;
      const label = `n${request.node} ${request.name}${reply}`;
      this.bars.push(
        ...this.bar(request.step, outcome.step, top + 14 + row * 17, 15, label, {fill: 'var(--tint4)'}),
      );
    }
    if (ends.length) this.texts.push(make('text', {y: top + 18, class: 'dim'}, 'requests'));
    return top + (ends.length ? 8 + ends.length * 17 : 0);
  }

  drawCuts(bottom) {
    for (const {from, to, links} of this.within(this.run.cuts).filter(cut => cut.links.length)) {
      const [left, width] = [this.x(from), this.x(to) - this.x(from)];
      const text = `cut: ${describeLinks(links)}`;
      this.back.push(
        make(
          'rect',
          {x: left, width, height: bottom, fill: 'var(--bad-back)', opacity: 0.6},
          make('title', {}, text),
        ),
        make('text', {x: left + 4, y: 11, class: 'bad'}, fit(text, width) || fit('links cut', width)),
      );
    }
  }

  drawCauses(bottom) {
    this.run.causes.forEach(({step}, at) => {
      if (step < this.from || step > this.to) return;
      this.back.push(
        make('path', {d: `M${this.x(step)} 34V${bottom}`, stroke: 'var(--bad)', 'stroke-width': 3}),
      );
      this.label(
        at ? 'also needed' : 'cause',
        [25, 38].map(y => [this.x(step), y]),
        'bad name',
      );
    });
  }

  /** Times, timers, requests, faults, the cursor and the violation. */
  drawMarks(bottom) {
    const {view, run} = this;
    const line = (step, stroke) => make('path', {d: `M${this.x(step)} 0V${bottom}`, stroke});
    this.shown.forEach((step, at) => {
      const {micros, events} = view.stepAt(step);
      if (at % Math.ceil(72 / this.spacing) == 0) {
        this.texts.push(
          make(
            'text',
            {x: this.x(step), y: bottom + 14, 'text-anchor': 'middle', class: 'dim'},
            formatTime(micros),
          ),
        );
      }
      for (const event of events.filter(event => event.node && view.isShown(event))) {
        const [x, y] = [this.x(step), this.y(event.node)];
        if (event.kind == 'wake') this.label('◷', [[x, y - 18]]);
        if (event.kind == 'request' && event.refusal == null)
          this.label(
            `▼ ${event.name}`,
            [-18, 20].map(off => [x + (event.name.length * LETTER) / 2 + 3, y + off]),
          );
        if (event.kind == 'fault' && !run.isRoutine(event))
          this.label(
            `⚡︎ ${event.text}`,
            [
              [x, y - 18],
              [x, y + 19],
            ],
            'bad',
          );
      }
    });
    this.back.push(line(view.cursor, 'var(--now)'));
    if (view.isViolationVisible && run.last <= this.to) {
      const [x, y] = [this.x(run.last) + 12, (this.y(run.violation.node) ?? bottom) - 22];
      this.taken.push({x, y, half: 11});
      this.texts.push(
        make('circle', {cx: x, cy: y, r: 11, fill: 'var(--bad)'}, make('title', {}, run.violation.text)),
        make('text', {x, y: y + 5, 'text-anchor': 'middle', class: 'name', style: 'fill: var(--back)'}, '!'),
      );
    }
  }

  /** Draws the messages that are lost or belong to the cause, or else all others. */
  drawMessages(areFaulty) {
    const {view, run} = this;
    const steps = run.steps.slice(
      bisect(run.steps, step => step.step >= this.from),
      bisect(run.steps, step => step.step > this.to),
    );
    const frames = new Set(
      steps
        .filter(step => view.isColumn.has(step.step))
        .flatMap(step => step.events.map(event => event.frame)),
    );
    const isFaulty = ({send, ends}) => isLost(send, ends[0]) || run.decisive.has(send.frame);
    const messages = [...frames]
      .map(frame => run.messages.get(frame))
      .filter(message => message && view.isShown(message.send) && isFaulty(message) == areFaulty);
    const isCurrent = ({send, ends}) =>
      send.frame == view.selected || [send, ...ends].some(event => event.step == view.cursor);
    const rank = message => (run.decisive.has(message.send.frame) ? 0 : isCurrent(message) ? 1 : 2);
    for (const message of messages.sort((one, other) => rank(one) - rank(other)).slice(0, 400)) {
      const ends = message.ends.filter(end => end.step <= view.horizon && end.node == message.send.to);
      for (const end of ends.length ? ends : [null]) this.drawMessage(message.send, end, isCurrent(message));
    }
  }

  drawMessage(send, end, isCurrent) {
    const [from, to] = [this.y(send.node), this.y(send.to)];
    const [isGone, side] = [isLost(send, end), Math.sign(to - from) || 1];
    const [x, y, isOpen] = [this.x(send.step), from + side * 10, !end && !isGone];
    // A lost message ends just before its receiver, and one in flight on its way.
    const ahead = isOpen && this.view.isLive ? this.x(this.view.horizon) + COLUMN : x + 16;
    const [x1, y1, x2, y2] = end
      ? this.clip(send, y, end, to - side * (isGone ? 18 : 11))
      : [x, y, ahead, isOpen ? y + (to - side * 10 - y) * 0.7 : to - side * 18];
    const [d, angle] = [`M${x1} ${y1}L${x2} ${y2}`, (Math.atan2(y2 - y1, x2 - x1) * 180) / Math.PI];
    const isDecisive = this.run.decisive.has(send.frame);
    const isChosen = send.frame == this.view.selected || (isCurrent && this.view.selected == null);
    const classes = ['message', isGone && 'lost', isChosen && 'chosen', isDecisive && 'decisive'];
    const style = classes.filter(Boolean).join(' ');
    this.arrows.push(
      make(
        'g',
        {class: style, 'data-frame': send.frame, click: () => this.view.select(send.frame)},
        make('title', {}, this.run.say(send)),
        make('path', {d, class: 'grip'}),
        make('path', {d, class: isGone || isOpen ? 'open' : null}),
        isGone
          ? make('path', {d: `M${x2 - 4} ${y2 - 4}l8 8m0 -8l-8 8`, 'stroke-width': 1.8})
          : make('path', {
              d: 'M0 0l-8 -3.5v7z',
              class: 'tip',
              transform: `translate(${x2} ${y2}) rotate(${angle})`,
            }),
      ),
    );
    const isOnLane = y => [...this.rows.values()].some(row => Math.abs(row - y) < 17);
    const nearEnd = [14, 27, 40, 53, 79, 92, 105].map(back => 1 - back / Math.abs(y2 - y1));
    const shares = isGone ? nearEnd.filter(share => share > 0) : [0.5, 0.3, 0.7, 0.2, 0.8];
    const places = shares.map(share => [x1 + (x2 - x1) * share, y1 + (y2 - y1) * share]);
    const verdict =
      {true: ' ✓', false: ' ✗'}[send.text.match(/\b(?:granted|commit): (true|false)/)?.[1]] ?? '';
    const paint = isDecisive ? 'bad name' : isGone ? 'bad' : '';
    this.label(
      send.name + verdict,
      places.filter(([, y]) => !isOnLane(y)),
      paint,
    );
  }
}

function isLost(send, end) {
  return ['lost', 'cut'].includes(send.fate) || end?.kind == 'drop';
}
