// The picture of the cluster: nodes with their timers, clients, partitions and messages.

/** The share of its way at which a message in flight rests while the run stands still. */
const REST = 0.55;

const mix = (from, to, share) => from + (to - from) * share;
const between = (from, to, share) => ({x: mix(from.x, to.x, share), y: mix(from.y, to.y, share)});
const isSameWay = (a, b) => a.from == b.from && a.to == b.to;
const lineOf = (...points) => `M${points.map(({x, y}) => `${x} ${y}`).join('L')}`;

/** The share of the way from `a` to `b` at which it crosses the line from `c` to `d`, if it does. */
function crossing(a, b, [c, d]) {
  const area = (p, q, r) => (q.x - p.x) * (r.y - p.y) - (q.y - p.y) * (r.x - p.x);
  const [before, after] = [area(c, d, a), area(c, d, b)];
  return before * after < 0 && area(a, b, c) * area(a, b, d) <= 0 ? before / (before - after) : undefined;
}

class Stage {
  constructor(svg, {onNode, onMessage}) {
    Object.assign(this, {svg, onNode, onMessage, picture: make('g'), targets: make('g')});
    this.ruler = document.createElement('canvas').getContext('2d');
    this.ruler.font = `600 12px ${getComputedStyle(svg).fontFamily}`;
    svg.append(this.picture, this.targets);
  }

  /** Places the members. Their targets outlast the drawings, so that clicks and the focus are not lost. */
  arrange({members, nodes, protocol}) {
    const key = [this.svg.clientWidth, protocol.title, members.length].join();
    if (key == this.key) return;
    const width = Math.min(this.svg.clientWidth, 460);
    const height = Math.max(protocol.service ? 340 : 250 + 9 * nodes.length, width * 0.8);
    Object.assign(this, {key, width, height, places: new Map()});
    this.svg.setAttribute('viewBox', `0 0 ${width} ${height}`);
    if (protocol.service) this.arrangeRows(members, nodes);
    else this.arrangeRing(nodes);
    this.targets.replaceChildren(...nodes.map(({name, node}) => {
      const {x, y, r} = this.places.get(name);
      return make('circle', {
        cx: x, cy: y, r: r + 9, class: 'target', role: 'button', tabindex: 0, 'data-node': node,
        click: () => this.onNode(node),
        keydown: key => {
          if (!['Enter', ' '].includes(key.key)) return;
          key.preventDefault();
          this.onNode(node);
        },
      });
    }));
  }

  arrangeRing(nodes) {
    const {width, height} = this;
    const angles = nodes.map((_, at) => 2 * Math.PI * at / nodes.length);
    const r = nodes.length > 5 ? 21 : 25;
    const across = (width / 2 - (width > 400 ? 72 : 46)) / Math.max(0.5, ...angles.map(Math.sin));
    const down = (height - 124) / (1 - Math.min(...angles.map(Math.cos)));
    this.centre = {x: width / 2, y: 56 + down};
    nodes.forEach(({name}, at) => {
      const [x, y] = [width / 2 + across * Math.sin(angles[at]), this.centre.y - down * Math.cos(angles[at])];
      this.places.set(name, {x, y, r, isLabelAbove: y < this.centre.y});
    });
  }

  /** The service is on top, its clients are in the middle, and the systems that they use are below. */
  arrangeRows(members, nodes) {
    const {width, height} = this;
    const row = (list, y, gap, place) => list.forEach(({name}, at) =>
      this.places.set(name, {x: width / 2 + (at - (list.length - 1) / 2) * gap, y, ...place}));
    const gap = Math.min(66, (width - 24) / nodes.length);
    const actors = members.filter(member => !member.node);
    row(nodes, 62, gap, {r: Math.min(17, gap / 2 - 2), isLabelAbove: true, isSmall: true});
    row(actors.filter(({name}) => isClient(name)), height / 2 + 6, width * 0.72, {r: 28});
    row(actors.filter(({name}) => !isClient(name)), height - 48, width * 0.37, {r: 22, isBox: true});
    this.box = {x: (width - gap * nodes.length) / 2 - 6, y: 4, width: gap * nodes.length + 12, height: 84};
  }

  /**
   * A move to the next scenario has two halves. While `arrival` goes from 0 to 1, the old scenario is drawn, time
   * passes and messages arrive. While `departure` does, the new scenario is drawn and its messages leave.
   */
  draw(scenario, chosen, {next, arrival = 0, departure = 1} = {}) {
    this.arrange(scenario);
    Object.assign(this, {scenario, chosen, next, arrival, departure, taken: [], tags: []});
    this.walls = this.findWalls();
    const members = scenario.members.map(member => this.drawMember(member));
    if (!next) scenario.notes.forEach((text, name) => this.drawNote(name, text));
    const messages = this.drawMessages();
    this.picture.replaceChildren(...this.drawNetwork(), ...messages, ...members, ...this.tags);
    scenario.nodes.forEach(({name, node, label}, at) => {
      this.targets.children[at].setAttribute('aria-label', `${name} ${label}`);
      this.targets.children[at].setAttribute('aria-pressed', node == chosen.node);
    });
  }

  isCut(a, b) {
    return this.scenario.cut.some(([from, to]) => from == a.node && to == b.node);
  }

  /** Lines between neighbours on different sides. None, unless they explain exactly the cut links. */
  findWalls() {
    const {nodes, protocol} = this.scenario;
    const place = ({name}) => this.places.get(name);
    const pairs = nodes.map((node, at) => [node, nodes[(at + 1) % nodes.length]]);
    const middles = pairs.slice(0, protocol.service ? -1 : undefined).filter(pair => this.isCut(...pair))
      .map(pair => between(...pair.map(place), 0.5));
    if (protocol.service) return middles.map(({x}) => [{x, y: 30}, {x, y: 84}]);
    const reach = middle => 1 + 56 / (Math.hypot(middle.x - this.centre.x, middle.y - this.centre.y) || 1);
    const walls = middles.map(middle => [this.centre, between(this.centre, middle, reach(middle))]);
    const crosses = (a, b) => walls.some(wall => crossing(place(a), place(b), wall));
    return nodes.every(a => nodes.every(b => a == b || crosses(a, b) == this.isCut(a, b))) ? walls : [];
  }

  drawNetwork() {
    const {nodes, protocol: {service}} = this.scenario;
    const walls = make('path', {d: this.walls.map(wall => lineOf(...wall)).join(''), class: 'wall'});
    if (service) {
      const {fields} = nodes.reduce((a, b) => commitOf(b.fields) > commitOf(a.fields) ? b : a);
      return [make('rect', {...this.box, rx: 14, class: 'service'}),
        make('text', {x: this.width / 2, y: 20}, service(fields)), walls];
    }
    if (this.walls.length) {
      const spots = [1, 0.85, 0].flatMap(share => this.walls.map(wall => between(...wall, share)));
      this.tag('partition', spots, {class: 'tag border'});
    }
    const links = nodes.flatMap((a, at) => nodes.slice(0, at).flatMap(b => {
      const isCut = this.isCut(a, b) || this.isCut(b, a);
      const d = lineOf(this.places.get(a.name), this.places.get(b.name));
      return isCut && this.walls.length ? [] : make('path', {d, class: isCut ? 'link severed' : 'link'});
    }));
    return [...links, walls];
  }

  drawMember(member) {
    const {name, label, term} = member;
    const {x, y, r, isBox, isSmall} = this.places.get(name);
    const hasTerm = term && !isSmall;
    this.taken.push({x, y, width: 2 * r + 6, height: 2 * r + 6});
    return make('g', {class: `member ${toneOf(label)}-tone`, 'data-member': name},
      isBox ? make('rect', {x: x - 32, y: y - 18, width: 64, height: 38, rx: 8, class: 'body'})
        : make('circle', {cx: x, cy: y, r, class: 'body'}),
      this.drawTimer(member),
      make('text', {x, y: y + (hasTerm ? -1 : 4.5), class: member.node && !isSmall ? 'who large' : 'who'},
        name),
      hasTerm && make('text', {x, y: y + 12, class: 'term'}, `term ${term}`),
      this.drawRole(member));
  }

  drawRole({name, label}) {
    const {x, y, r, isLabelAbove, isSmall, isBox} = this.places.get(name);
    const isTight = isSmall || this.scenario.nodes.length > 7;
    // The arrows of a worker say what it does, and they leave no space.
    if (!label || name == 'worker' || isTight && toneOf(label) == 'plain') return [];
    const role = label.replace(/ t\d+$| at b.*|^holds (?=token)/, '');
    const parts = partsOf(role);
    const short = parts.length > 1 ? `${parts[0]} +${parts.length - 1}` : role;
    const lines = isLabelAbove ? [short] : short.split(/: (?=holds|expired)/);
    const top = isLabelAbove ? y - r - (isSmall ? 6 : 12) : y + r + (isBox ? 14 : 21);
    return lines.map((line, at) => {
      const box = this.boxOf(line, {x, y: top + 13 * at - 4}, 4);
      this.taken.push({...box, height: 13});
      return make('text', {x: box.x, y: box.y + 4, class: 'role'}, line);
    });
  }

  drawNote(name, text) {
    const {x, y, r} = this.places.get(name);
    const [side, outward] = [r + 13 + this.ruler.measureText(text).width / 2, x < this.width / 2 ? -1 : 1];
    const spots = [[side, -8], [24, -r - 17], [24, r + 17]];
    this.tag(text, spots.map(([dx, dy]) => ({x: x + outward * dx, y: y + dy})), {class: 'tag note'});
  }

  drawTimer({name, node, timer}) {
    const {scenario, next, arrival} = this;
    if (timer?.left_micros == null) return [];
    const shareAt = ({micros}) => timeLeft(timer, micros) / timer.ringMicros;
    // A timer that a person lets expire does so without any time passing.
    const expires = next?.events.some(event => event.kind == 'wake' && event.node == node);
    const hasJustExpired = !next && scenario.notes.get(name) == 'timeout';
    const share = hasJustExpired ? 0 : mix(shareAt(scenario), expires ? 0 : shareAt(next ?? scenario), arrival);
    const {x, y, r} = this.places.get(name);
    const ring = {cx: x, cy: y, r: r + 4.5};
    return [make('circle', {...ring, class: 'track'}), make('circle', {
      ...ring, class: 'timer', pathLength: 1, 'stroke-dasharray': `${share} 1`,
      transform: `rotate(-90 ${x} ${y})`,
    })];
  }

  boxOf(text, {x, y}, padding) {
    const width = this.ruler.measureText(text).width + padding;
    return {x: Math.max(width / 2 + 1, Math.min(this.width - width / 2 - 1, x)), y, width, height: 19};
  }

  /** Writes a text at the first of these spots that is free, if any is. */
  tag(text, spots, attributes) {
    const overlap = (a, b) =>
      Math.abs(a.x - b.x) < (a.width + b.width) / 2 && Math.abs(a.y - b.y) < (a.height + b.height) / 2;
    const boxes = spots.map(spot => this.boxOf(text, spot, 12));
    const box = boxes.find(box => !this.taken.some(other => overlap(box, other)));
    if (!box) return;
    this.taken.push(box);
    const {x, y, width} = box;
    this.tags.push(make('g', attributes,
      make('rect', {x: x - width / 2, y: y - 9, width, height: 18, rx: 9}),
      make('text', {x, y: y + 4}, text)));
  }

  /** The messages to draw, each with its `state` and the `share` of its way that is behind it. */
  findFlights() {
    const {scenario, next, arrival, departure} = this;
    const flying = scenario.messages.filter(({ended}) => ended > scenario.step);
    const flights = flying.map((message, at) => {
      const ahead = flying.slice(0, at).filter(other => isSameWay(other, message)).length;
      const rest = REST * 0.6 ** ahead * (message.sent > scenario.previous ? departure : 1);
      const arrives = message.ended <= next?.step && !message.isLost;
      return {message, state: 'flying', share: arrives ? mix(rest, 1, arrival) : rest};
    });
    if (next) {
      // Calls take no simulated time, so those of one stop go one after the other.
      const calls = next.messages.filter(({isCall, sent}) => isCall && sent > scenario.step);
      const progress = arrival * calls.length;
      return [...flights, ...calls.slice(0, Math.ceil(progress)).map((message, at) =>
        ({message, state: progress - at < 1 ? 'flying' : 'arrived', share: Math.min(1, progress - at)}))];
    }
    return [...flights, ...this.findTrails(flying)];
  }

  /** Each way keeps the trail of the appends that have changed a log, or else of its last message. */
  findTrails(flying) {
    const {messages, step, previous, nodes} = this.scenario;
    const ended = messages.filter(({ended, isLost}) =>
      ended <= step && (isLost || ended > previous || !flying.length));
    // A larger cluster has space for only one direction of each link.
    const covers = (a, b) =>
      isSameWay(a, b) || a.send && nodes.length > 3 && a.from == b.to && a.to == b.from;
    const appends = ended.filter(({changesLog, label}) => changesLog && label.startsWith('Append'));
    const joined = appends.map(append =>
      ({...append, label: joinedLabel(appends.filter(other => isSameWay(other, append)))}));
    const kept = [];
    for (const message of [...joined, ...ended.reverse()]) {
      if (![...flying, ...kept].some(other => covers(other, message))) kept.push(message);
    }
    return kept.sort((a, b) => a.isLost - b.isLost)
      .map(message => ({message, state: message.isLost ? 'missed' : 'arrived', share: 1}));
  }

  drawMessages() {
    const flights = this.findFlights().filter(({message}) => message.from != message.to).slice(0, 40);
    const arrows = flights.map(flight => ({
      ...flight, ...this.route(flight),
      isAlone: !flights.some(({message: {from, to}}) => isSameWay(flight.message, {from: to, to: from})),
    }));
    this.taken.push(...arrows.map(({tip}) => ({...tip, width: 11, height: 11})));
    this.labels = arrows.map(({message}) => message.label);
    // The lost copies of a broadcast share one label.
    const isCopy = ({message, state}, at) => state == 'missed' && arrows.slice(0, at).some(other =>
      other.state == state && other.message.from == message.from && other.message.label == message.label);
    return arrows.map((arrow, at) => this.drawArrow(arrow, !isCopy(arrow, at)));
  }

  /** Messages keep to the right, so that a request and its reply do not cover each other. */
  route({message, state, share}) {
    const [from, to] = [message.from, message.to].map(name => this.places.get(name));
    const angle = Math.atan2(to.y - from.y, to.x - from.x);
    const [cos, sin] = [Math.cos(angle), Math.sin(angle)];
    const shift = ({x, y}, ahead, right) =>
      ({x: x + cos * ahead - sin * right, y: y + sin * ahead + cos * right});
    const clear = ({r, isBox}) => r + (isBox ? 4 + 16 * Math.abs(cos) : 9);
    const [start, end] = [shift(from, clear(from), 6), shift(to, -clear(to), 6)];
    if (state == 'missed') {
      const isDown = this.scenario.members.some(({name, label}) => name == message.to && label == 'down');
      const wall = this.walls.map(wall => crossing(start, end, wall)).find(Boolean);
      share = (wall ?? (isDown ? 0.95 : REST)) * (message.sent > this.scenario.previous ? this.departure : 1);
    }
    return {start, tip: between(start, end, share), angle, shift};
  }

  drawArrow({message: {label, send, from, to}, state, start, tip, angle, shift, isAlone}, isLabelled) {
    const isChosen = send && send.frame == this.chosen.frame;
    const style = `${state}${isChosen ? ' picked' : ''}${label.endsWith('✗') ? ' refusal' : ''}`;
    const pointerdown = send && state == 'flying' ? () => this.onMessage(send.frame) : null;
    // This far from the arrow, the label does not cover it.
    const beside = Math.abs(Math.sin(angle)) * (this.ruler.measureText(label).width / 2 - 3) + 16;
    const shares = state == 'flying' ? [0.7, 0.5, 0.9, 0.3] : [0.5, 0.65, 0.35, 0.8, 0.2, 1];
    // The label of a lone arrow goes to the outside, where there is more space.
    const middle = between(start, tip, 0.5);
    const side = isAlone && (shift(middle, 0, 1).x - middle.x) * (middle.x - this.width / 2) < -1 ? -1 : 1;
    const spots = (state == 'flying' ? [beside, -beside, 0] : [beside - 4, 4 - beside, 0])
      .concat(beside + 6, -beside - 6, beside + 16, -beside - 16)
      .flatMap(right => shares.map(share => shift(between(start, tip, share), 0, side * right)));
    if (isLabelled) this.tag(label, spots, {class: `tag ${style}`, pointerdown});
    const turn = state == 'missed' ? 0 : angle * 180 / Math.PI;
    const heads = {flying: 'M8 0L-7 -7L-3 0L-7 7Z', arrived: 'M0 0l-8 -4v8z', missed: 'M-5 -5L5 5M5 -5L-5 5'};
    const [way, transform] = [`${from}>${to}`, `translate(${tip.x} ${tip.y}) rotate(${turn})`];
    return make('g', {class: `arrow ${style}`, 'data-name': send?.name, 'data-way': way, pointerdown},
      make('title', {}, `${label}, from ${from} to ${to}`),
      make('path', {d: lineOf(start, tip), class: 'shaft'}),
      make('path', {d: heads[state], class: 'head', transform}),
      make('circle', {cx: tip.x, cy: tip.y, r: 16, fill: 'transparent'}));
  }
}
