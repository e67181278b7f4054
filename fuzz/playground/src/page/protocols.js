// All that the page knows of each protocol: its words, its colours, and the parts of a state that matter.

const RAFT = {
  panel: 'logs',
  fields: {vote: 'voted for', commit: 'commit index'},
  meanings: {
    'PreVote': 'Would you vote for me?',
    'Would vote': 'Yes, unless I hear from a leader or my log is more recent.',
    'RequestVote': 'Vote for me in this term.',
    'Vote': 'I vote once a term, and never for a log that is behind mine.',
    'Heartbeat': 'I still lead.',
    'Reply': 'I have your heartbeat.',
    'Append': 'Store the entries with these indexes (AppendEntries).',
    'Stored': 'My disk has your log up to this index.',
    'Commit': 'The log is committed up to this index.',
  },
};

const COMMIT = {
  fields: {},
  meanings: {
    'Prepare': 'Can you commit your part?',
    'Vote': 'After a yes, I can commit even if I crash first.',
    'Prepared': 'I vote yes.',
    'PreCommit': 'All have voted yes.',
    'PreCommitted': 'I know that all have voted yes.',
    'Commit': 'The transaction commits. Apply your part.',
    'Abort': 'The transaction aborts. Discard your part.',
    'Decision?': 'I am in doubt. Do you know the decision?',
    'StateRequest': 'I take over as coordinator. How far are you?',
  },
};

const PAXOS = {
  fields: {value: 'accepted value', accepted: 'at ballot'},
  meanings: {
    Prepare: 'Promise to ignore lower ballots.',
    Promise: 'I promise. Here is the last value that I accepted, if any.',
    Accept: 'Accept this value, unless you have promised a higher ballot.',
    Accepted: 'The value is on my disk.',
  },
};

/**
 * `panel` is the grid beside the cluster, and `fields` are the columns of the table below it. A `service` is
 * drawn as a box with its clients, and without the messages and timers of Raft inside it. Its function
 * returns the heading of the box.
 */
const PROTOCOLS = {
  'raft': {title: 'Raft', ...RAFT},
  'raft-by-hand': {title: 'Raft, timers by hand', ...RAFT},
  'lock': {
    title: 'Lock service', fields: {holder: 'holder', waiters: 'waiters'},
    service: fields => `lock: ${fields.get('holder') ? `held by ${fields.get('holder')[0]}` : 'free'}`,
  },
  'saga': {
    title: 'Sagas',
    service: fields =>
      `saga: ${[...fields].findLast(([name]) => isOwnField(name))?.[1].toLowerCase() ?? 'none'}`,
  },
  'commit': {title: 'Two-phase commit', panel: 'records', ...COMMIT},
  'three-phase': {title: 'Three-phase commit', ...COMMIT},
  'register': {title: 'Paxos', ...PAXOS},
  'mutex': {title: 'Mutual exclusion', fields: {}},
  'bully': {title: 'Bully election', fields: {}},
  'ring': {title: 'Ring election', fields: {}},
  'swim': {title: 'SWIM failure detection'},
  'counters': {title: 'Counters'},
};

/** The fields of a protocol that names none: all but the internal ones, and those of Raft. */
const isOwnField = name => !/\.|^(leader|last|commit|applied)$/.test(name);
const isClient = name => /^(client|worker)/.test(name);

const TONES = [
  ['off', /^(down|paused)/],
  ['good', /^(Leader|holds|[cC]ommitted|accept|booked|Decision)/],
  ['busy', /^(Candidate|in doubt|waits|[pP]repared|promised|Suspect|book|undo|busy)/],
  ['early', /^(PreCandidate|precommitted|cancelled)/],
  ['wrong', /^([aA]bort|refuses|Dead|.*expired)/],
];

function toneOf(label) {
  return TONES.find(([, pattern]) => pattern.test(label))?.[0] ?? 'plain';
}

/** The label of a node or an actor, without the ID of an only transaction. */
function wordsOf(label) {
  return label.replace(/^([a-z ]+) n\d+\.\d+$/, '$1').replace(/^(accepts|refuses) (\d+)$/, '$1 token $2');
}

/** A label may list several transactions or members. */
function partsOf(label) {
  return label.split(/, (?=\D)/).filter(Boolean);
}

/** The record of two-phase commit in a write, if the outcome depends on it. */
function recordOf(text) {
  const names = {'Participant(Prepared': 'Prepared', 'Coordinator(Committed': 'Decision: commit'};
  return names[text.split(' ')[0]];
}

/** One label for several appends. */
function joinedLabel(appends) {
  const indexes = appends.flatMap(({label}) => label.match(/\d+/g));
  return appends.length == 1 ? appends[0].label : `Append ${Math.min(...indexes)}–${Math.max(...indexes)}`;
}

/** The few words on the arrow of a message. */
function labelOf({name, text}) {
  const find = pattern => text.match(pattern)?.[1];
  const verdict = isYes => isYes ? '✓' : '✗';
  switch (name) {
    case 'RequestVote': return text.includes('PreVote') ? 'PreVote' : name;
    case 'RequestVoteReply':
      return `${text.includes('pre_vote: true') ? 'Would vote' : 'Vote'} ${verdict(find(/granted: (true)/))}`;
    case 'AppendEntries': {
      const [after, count] = [Number(find(/prev_log: i(\d+)/)), text.split('Entry {').length - 1];
      if (count == 0) return `Commit ${find(/leader_commit: i(\d+)/)}`;
      // The trace cuts a long text off.
      if (!text.includes('leader_commit')) return `Append ${after + 1}…`;
      return `Append ${after + 1}${count > 1 ? `–${after + count}` : ''}`;
    }
    case 'AppendEntriesReply': return `Stored ${find(/matched: i(\d+)/)}`;
    case 'HeartbeatReply': return 'Reply';
    case 'Vote': return `Vote ${verdict(!text.includes('Abort'))}`;
    case 'Decision': return text.includes('commit: true') ? 'Commit' : 'Abort';
    case 'DecisionRequest': return 'Decision?';
    case 'Prepare': return `Prepare ${find(/Prepare\((b[\d.]+)/) ?? ''}`.trim();
    case 'Promise':
    case 'Accept': return `${name} ${find(/, (\[[\d, ]+\])/) ?? ''}`.trim();
    default: return name;
  }
}
