#![allow(dead_code, reason = "only the layouts of some types matter")]

use crate::codec::{self, EncodingError, Schema, decode_in, digest, digest_in, fingerprint};
use crate::{Application, EntryMeta, Event, Since, State};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::prelude::rust_2024::*;
use std::vec;

/// Declares the types of one release.
macro_rules! release {
    ($module:ident = $version:literal { $($added:tt)* }) => {
        mod $module {
            use super::*;

            #[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
            pub(super) struct Job {
                pub(super) steps: Vec<u8>,
                $($added)*
                pub(super) due: u64,
            }

            #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
            pub(super) struct Jobs {
                pub(super) queues: BTreeMap<u8, Vec<Option<Job>>>,
                pub(super) last: (Job, u8),
            }

            impl State for Jobs {
                const VERSION: u8 = $version;
                type Command = ();
                type Reply = ();

                fn apply(&mut self, _: EntryMeta, (): &()) {}
            }
        }
    };
}

release!(one = 1 {});
release!(two = 2 { #[serde(with = "Since::<2>")] pub(super) attempts: u32, });
release!(three = 3 {
    #[serde(with = "Since::<3>")] pub(super) labels: Vec<String>,
    #[serde(with = "Since::<2>")] pub(super) attempts: u32,
});
release!(unmarked = 2 { pub(super) attempts: u32, });
release!(signed = 2 { #[serde(with = "Since::<2>")] pub(super) attempts: i32, });
release!(early = 1 { #[serde(with = "Since::<2>")] pub(super) attempts: u32, });

fn old_job() -> one::Job {
    one::Job { steps: vec![1, 2], due: 300 }
}

fn job(attempts: u32) -> two::Job {
    two::Job { steps: vec![1, 2], attempts, due: 300 }
}

fn jobs(attempts: u32) -> two::Jobs {
    two::Jobs { queues: [(7, vec![None, Some(job(attempts))])].into(), last: (job(0), 9) }
}

fn bytes(version: u8, item: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    codec::encode_in(version, item, &mut bytes).expect("a vector grows");
    bytes
}

fn plain(item: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    codec::encode(item, &mut bytes).expect("a vector grows");
    bytes
}

#[test]
fn earlier_version_has_the_bytes_of_the_earlier_release() {
    let old = one::Jobs { queues: [(7, vec![None, Some(old_job())])].into(), last: (old_job(), 9) };

    assert_eq!(bytes(1, &jobs(5)), plain(&old));
    assert_eq!(decode_in(1, &plain(&old)), Ok(jobs(0)));
    assert_eq!(decode_in(2, &bytes(2, &jobs(5))), Ok(jobs(5)));
    assert_eq!(bytes(2, &job(5)), [2, 1, 2, 5, 0xAC, 2]);
}

#[test]
fn bytes_without_a_version_do_not_decode() {
    assert!(codec::decode_exact::<two::Job>(&plain(&job(5))).is_err());
    assert_eq!(codec::round_trip(&job(0)), Err(EncodingError::Undecodable));
}

#[test]
fn type_without_markers_is_coded_as_by_postcard() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Unit;
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Celsius(i16);
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Key(char, bool);
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Reading {
        Missing(Unit),
        Heat(Celsius),
        Chain(u128, Option<Box<Self>>),
        Keys { pressed: BTreeMap<String, Key>, from: std::net::Ipv4Addr },
        Idle,
    }

    let keys = Reading::Keys { pressed: [("a".into(), Key('ä', true))].into(), from: [10, 0, 0, 1].into() };
    let chain = Reading::Chain(1 << 70, Some(keys.into()));
    let readings = vec![Reading::Idle, Reading::Missing(Unit), Reading::Heat(Celsius(-300)), chain];
    let valid = plain(&readings);
    assert_eq!(bytes(2, &readings), valid);

    for at in 0..valid.len() {
        for byte in [0, 1, 2, 4, 0x80, 0xFF] {
            let mut changed = valid.clone();
            changed[at] = byte;
            for input in [&changed[..], &changed[..=at]] {
                assert_eq!(decode_in::<Vec<Reading>>(2, input), codec::decode_exact(input), "{input:?}");
            }
        }
    }
}

#[test]
fn value_needs_the_latest_version_among_its_set_fields() {
    #[derive(Serialize)]
    struct Retry(#[serde(with = "Since::<2>")] Option<three::Job>, #[serde(with = "Since::<4>")] f32);

    let labelled = three::Job { labels: vec![String::new()], ..three::Job::default() };
    assert_eq!([jobs(0), jobs(1)].map(|it| codec::lossless_version(&it)), [1, 2]);
    assert_eq!(codec::lossless_version(&Retry(Some(three::Job::default()), 0.0)), 2);
    assert_eq!(codec::lossless_version(&Retry(Some(labelled), 0.0)), 3);
    assert_eq!(codec::lossless_version(&Retry(None, -0.0)), 4);
}

#[test]
fn release_reads_each_event_that_sets_none_of_its_missing_fields() {
    let latest = three::Job { steps: vec![1, 2], labels: Vec::new(), attempts: 5, due: 300 };

    assert_eq!(Event::new("job", &job(0)), Event::new("job", &old_job()));
    assert_eq!(Event::new("job", &old_job()).value(), Ok(job(0)));
    assert_eq!(Event::new("job", &latest).value(), Ok(job(5)));
    assert_eq!(Event::new("job", &job(5)).value(), Ok(latest));
    assert!(Event::new("job", &job(5)).value::<one::Job>().is_err());
}

#[test]
fn trailer_has_its_golden_bytes_and_is_not_imitated() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Blob(#[serde(with = "Since::<2>")] u8, Vec<u8>);

    let sent = codec::encode_checked(&job(5)).expect("it is valid");
    assert_eq!(sent, [2, 1, 2, 5, 0xAC, 2, 2, 0xF5, 0x3C, 0xE2, 0x9D, 0x11, 0xFA, 0x86, 0x02]);

    let of_bytes = codec::encode_checked(&sent).expect("it is valid");
    assert_eq!(of_bytes, plain(&sent));
    assert_eq!(codec::decode_checked(&of_bytes), Ok(sent.clone()));
    let blob = Blob(0, sent);
    assert_eq!(codec::decode_checked(&codec::encode_checked(&blob).expect("it is valid")), Ok(blob));
}

#[test]
fn hashes_in_an_earlier_version_are_those_of_the_earlier_release() {
    assert_eq!(digest_in(1, &job(5)), digest(&old_job()));
    assert_eq!(codec::stored_digest_in(1, &job(5)), codec::stored_digest(&old_job()));
    assert_ne!(digest_in(2, &job(5)), digest_in(2, &job(6)));

    assert_eq!(fingerprint(&job(0)), fingerprint(&old_job()));
    assert_ne!(fingerprint(&job(5)), fingerprint(&job(0)));
}

#[test]
fn order_counts_in_a_marked_list_and_not_in_a_marked_set() {
    #[derive(Serialize, Deserialize)]
    struct Tags(#[serde(with = "Since::<2>")] HashSet<u8>);

    let labelled =
        |labels: [&str; 2]| three::Job { labels: labels.map(String::from).into(), ..three::Job::default() };
    assert_ne!(digest(&labelled(["a", "b"])), digest(&labelled(["b", "a"])));

    let [first, second] = [(); 2].map(|()| Tags((0..100).collect()));
    assert_eq!(codec::stored_digest_in(2, &first), codec::stored_digest_in(2, &second));
    assert!(codec::encode_checked_in(2, &first).is_ok());
}

#[test]
fn check_ignores_a_field_that_its_version_leaves_out() {
    #[derive(Default, Serialize, Deserialize)]
    struct Pair(u8, u8);
    #[derive(Serialize, Deserialize)]
    struct Row(HashSet<u8>, #[serde(with = "Since::<2>")] Vec<Pair>);

    assert!(codec::encode_checked_in(1, &Row((0..100).collect(), vec![Pair(1, 2)])).is_ok());
}

#[test]
fn migration_resets_what_a_snapshot_would_have_lost() {
    let migrated = |mut state: three::Jobs, version| {
        Application::migrate(&mut state, EntryMeta { version, ..EntryMeta::default() });
        state.last.0
    };
    let set = three::Job { steps: vec![1], labels: vec!["x".into()], attempts: 5, due: 300 };
    let state = three::Jobs { last: (set.clone(), 0), ..three::Jobs::default() };

    assert_eq!(migrated(state.clone(), 3), three::Job { labels: Vec::new(), ..set.clone() });
    assert_eq!(migrated(state, 2), three::Job { labels: Vec::new(), attempts: 0, ..set });
}

#[test]
fn dry_run_knows_the_version_of_a_snapshot() {
    for version in [1, 2] {
        let snapshot = [&[version], &bytes(version, &jobs(5))[..]].concat();
        assert!(two::Jobs::passes_dry_run(&snapshot));
        assert!(!two::Jobs::passes_dry_run(&[&[3 - version], &snapshot[1..]].concat()));
    }
}

fn schema<T: DeserializeOwned>() -> Schema {
    Schema::of::<T>("it")
}

#[test]
fn schema_in_an_earlier_version_is_that_of_the_earlier_release() {
    assert_eq!(schema::<three::Jobs>().in_version(2), schema::<two::Jobs>());
    assert_eq!(schema::<three::Jobs>().in_version(1), schema::<one::Jobs>());
    assert_eq!([1, 2].map(three::Jobs::schema), [1, 2].map(two::Jobs::schema));
    assert_eq!(two::Jobs::schema(1), one::Jobs::schema(1));
}

#[test]
fn schema_refers_to_no_place_that_its_version_lacks() {
    #[derive(Deserialize)]
    struct Old(one::Job);
    #[derive(Deserialize)]
    struct New(#[serde(with = "Since::<2>")] (crate::Timestamp, one::Job), one::Job);
    #[derive(Deserialize)]
    struct Wrapper(#[serde(with = "Since::<2>")] u8);

    let new = schema::<New>().in_version(1);
    assert_eq!((schema::<Old>().changes_to(&new), new.unchecked_places().count()), (Vec::new(), 0));
    assert!(!new.text().contains("it.0"), "{}", new.text());
    assert_eq!(schema::<Vec<Wrapper>>().in_version(1), schema::<Vec<()>>());
}

#[test]
fn changed_marker_or_marked_type_is_named() {
    let change = |new: Schema| schema::<two::Job>().changes_to(&new).remove(0).what;

    assert_eq!(change(schema::<unmarked::Job>()), "`it.attempts` has changed from `Since::<2>` to no marker");
    assert_eq!(change(schema::<signed::Job>()), "`it.attempts` has changed from u32 to i32");
    assert_eq!(change(schema::<three::Job>()), "`it.labels` was added");
}

#[test]
fn advice_names_a_version_only_if_no_other_can_have_added_the_field() {
    let added = schema::<one::Job>().changes_to(&schema::<unmarked::Job>()).remove(0);
    let advice = |release| added.clone().suggesting_marker(1, release).to_string();
    assert!(advice(2).contains("Since::<2>") && advice(3).contains("Since::<N>"));

    let raised = schema::<two::Job>().changes_to(&schema::<one::Job>()).remove(0);
    assert!(raised.is_of_marker(), "{raised}");
}

#[test]
fn marker_that_cannot_work_is_refused() {
    let refusal = |schema: Schema, release| schema.check_markers(release).err().map(|change| change.what);

    assert_eq!(refusal(schema::<three::Jobs>(), 3), None);
    assert!(refusal(schema::<three::Job>(), 2).is_some_and(|what| what.ends_with("`VERSION` is 2")));
    assert!(early::Jobs::schema(1).and_then(|schema| refusal(schema, 1)).is_some());

    let in_key = Some("`it.1.key` is a key, and has `Since` at `it.0.attempts`".into());
    assert_eq!(refusal(schema::<(two::Job, BTreeMap<Vec<two::Job>, u8>)>(), 2), in_key);
    assert!(refusal(schema::<BTreeSet<two::Job>>(), 2).is_some());
}

#[test]
fn state_whose_encode_ignores_the_version_is_refused() {
    #[derive(Debug, Default, Serialize, Deserialize)]
    struct Careless(Vec<two::Job>);

    impl State for Careless {
        const VERSION: u8 = 2;
        type Command = ();
        type Reply = ();

        fn apply(&mut self, _: EntryMeta, (): &()) {}

        fn encode(&self, _: u8, sink: &mut dyn codec::Sink) -> Result<(), codec::BufferFull> {
            codec::encode(self, sink)
        }
    }

    let refusal = Careless::schema(2).and_then(|schema| schema.check_markers(2).err());
    assert!(refusal.is_some_and(|change| change.to_string().contains("`codec::encode_in`")));
}

/// The second release of a list of jobs has become a map. The jobs of both layouts have a marked field.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Indexed<const KNOWS_VERSIONS: bool>(BTreeMap<u64, two::Job>);

impl<const KNOWS_VERSIONS: bool> State for Indexed<KNOWS_VERSIONS> {
    const VERSION: u8 = 2;
    type Command = ();
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, (): &()) {}

    fn encode(&self, version: u8, sink: &mut dyn codec::Sink) -> Result<(), codec::BufferFull> {
        let list = Vec::from_iter(self.0.values());
        match version {
            1 if KNOWS_VERSIONS => codec::encode_in(version, &list, sink),
            1 => codec::encode(&list, sink),
            _ => codec::encode_in(version, self, sink),
        }
    }

    fn decoded_schema(version: u8) -> Option<Schema> {
        (version == 1).then(|| Schema::of::<Vec<two::Job>>("State"))
    }
}

#[test]
fn old_layout_lacks_the_later_fields_of_the_types_that_it_shares() {
    assert_eq!(Indexed::<true>::schema(1), Some(Schema::of::<Vec<one::Job>>("State")));

    let refusal = Indexed::<false>::schema(1).and_then(|schema| schema.check_markers(2).err());
    assert!(refusal.is_some_and(|change| change.to_string().contains("`codec::encode_in`")));
}
