// The tables beside the cluster. In each, a row is a member, and news are marked.

/** The view of a Raft node has its last eight entries. */
const [MIN_INDEXES, MAX_INDEXES] = [5, 8];
const [TERM_COLOURS, MAX_CHIPS] = [5, 5];

/** `labels` are those of the messages that are drawn. */
function drawPanels(scenario, timeline, labels) {
  const draw = {logs: drawLogs, records: drawRecords}[scenario.protocol.panel] ?? drawHistory;
  return [draw(scenario, timeline), drawFields(scenario, timeline), drawMeanings(scenario, labels)].filter(Boolean);
}

function panel(id, title, rows, ...notes) {
  return make('section', {id, class: 'card'}, make('h2', {}, title), make('table', {}, rows), ...notes);
}

function memberRow({name, label}, cells) {
  return make('tr', {},
    make('th', {scope: 'row'}, make('span', {class: `chip ${toneOf(label)}-tone`}, name)), cells);
}

function headRow(corner, titles) {
  return make('tr', {}, [corner, ...titles].map(title => make('th', {scope: 'col'}, title)));
}

function drawLogs({nodes, step}, {commits}) {
  const last = Math.max(MIN_INDEXES, ...nodes.flatMap(({fields}) => [...entriesOf(fields).keys()]));
  const indexes = Array.from({length: Math.min(last, MAX_INDEXES)}, (_, at) => last - at).reverse();
  const cell = ({fields, oldFields}, index) => {
    const term = entriesOf(fields).get(index);
    const isCommitted = index <= commitOf(fields) || commits.get(`${index}/${term}`) <= step;
    if (!term) return make('span', {class: 'cell vacant'}, isCommitted ? '…' : '');
    const isNew = entriesOf(oldFields).get(index) != term;
    return make('span', {
      class: `cell${isCommitted ? ' solid' : ''}${isNew ? ' fresh' : ''}`,
      style: `--term: var(--term${term % TERM_COLOURS})`, role: 'img',
      'aria-label': `term ${term}${isCommitted ? ', committed' : ''}`,
    }, `t${term}`);
  };
  const key = (style, text) => make('span', {}, make('i', {class: style}), text);
  const rows = nodes.map(node => memberRow(node, indexes.map(index => make('td', {}, cell(node, index)))));
  return panel('logs', 'Logs', [headRow('index', indexes), ...rows],
    make('p', {class: 'key'}, make('span', {}, 't1: term 1'), key('cell solid', 'committed'),
      key('cell', 'not yet'), key('dot', 'new'),
      rows.some(row => row.textContent.includes('…')) && make('span', {}, '… in a snapshot')));
}

/** The last of these items, each a `label` with the step `from` which it holds. */
function chipRow(member, items, since) {
  const chip = ({from, label}) =>
    make('span', {class: `chip ${toneOf(label)}-tone${from > since ? ' fresh' : ''}`}, wordsOf(label));
  return memberRow(member, make('td', {},
    make('div', {class: 'chips'}, items.length > MAX_CHIPS && '…', items.slice(-MAX_CHIPS).map(chip))));
}

function drawRecords({nodes, step, since}, timeline) {
  const events = timeline.eventsBetween(-1, step);
  return panel('records', 'Logs', nodes.map(member => {
    const records = [];
    for (const event of events.filter(event => event.node == member.node)) {
      if (event.kind == 'save') records.push({from: event.step, label: recordOf(event.text)});
      if (event.kind == 'crash') records.splice(records.length - event.lost);
    }
    return chipRow(member, records.filter(record => record.label), since);
  }));
}

function drawHistory({members, protocol, step, since}) {
  const changes = ({spans}) => spans.filter(({from}) => from <= step).flatMap(({from, label}, at) => {
    const old = partsOf(spans[at - 1]?.label ?? '');
    return partsOf(label).filter(part => !old.includes(part)).map(label => ({from, label}));
  });
  const rows = members.filter(({node}) => !protocol.service || !node)
    .map(member => chipRow(member, changes(member.lane), since));
  return panel('past', 'So far', rows);
}

function drawMeanings({protocol: {meanings = {}}}, labels) {
  const names =
    Object.keys(meanings).filter(name => labels.some(label => `${label} `.startsWith(`${name} `)));
  return names.length > 0 && panel('meanings', 'The messages say',
    names.map(name => make('tr', {}, make('th', {scope: 'row'}, name), make('td', {}, meanings[name]))));
}

function drawFields({nodes, protocol, micros}, timeline) {
  const all = Object.keys(protocol.fields ?? {}).concat(nodes.flatMap(({fields}) => [...fields.keys()]));
  const names =
    [...new Set(all)].filter(name => timeline.isShownField(name)).slice(protocol.service ? -3 : 0);
  // Very long timers are there for a person to let them expire, so their times mean nothing.
  const hasTimers = nodes.some(({timer}) => timeLeft(timer, micros) !== undefined)
    && !nodes.some(({timer}) => timeLeft(timer, micros) > 30e6);
  if (!names.length && !hasTimers) return null;
  const cell = ({fields, oldFields}, name) => make('td', {},
    make('span', {class: fields.get(name) != oldFields.get(name) && 'changed'},
      (fields.get(name) ?? '').replace(/^(None|b0\.0|i0|)$/, '–').replace(/^i(?=\d+$)/, '')));
  const timerCell = left => make('td', {}, left === undefined ? '–' : `${Math.ceil(left / 1000)} ms`);
  return panel('fields', 'State of the nodes', [
    headRow('', [...names.map(name => protocol.fields?.[name] ?? name), ...hasTimers ? ['timer'] : []]),
    ...nodes.map(node => memberRow(node,
      [...names.map(name => cell(node, name)), hasTimers && timerCell(timeLeft(node.timer, micros))])),
  ]);
}
