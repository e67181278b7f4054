#![allow(dead_code, reason = "only the layouts of the types matter")]

use super::*;
use std::boxed::Box;
use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::num::NonZeroU32;
use std::time::Duration;

/// The first change.
fn change<Old: DeserializeOwned, New: DeserializeOwned>() -> String {
    let changes = Schema::of::<Old>("it").changes_to(&Schema::of::<New>("it"));
    changes.into_iter().next().map_or("compatible".into(), |change| change.what)
}

macro_rules! types {
    ($($item:item)*) => { $(#[derive(Deserialize)] $item)* };
}

types! {
    enum Order { Place { item: String, count: u32, price: u32 }, Cancel(u64), Close }
    enum Appended<T> { Place { item: String, count: u32, price: u32 }, Cancel(u64), Close, Refund(T) }
    enum Renamed { Buy { article: String, count: u32, cents: u32 }, Cancel { id: Id }, Close }
    enum Inserted { Place { item: String, count: u32, price: u32 }, Cancel(u64), Open, Close }
    enum Removed { Place { item: String, count: u32, price: u32 }, Close }
    enum Swapped { Place { item: String, price: u32, count: u32 }, Cancel(u64), Close }
    enum Grown { Place { item: String, count: u32, price: u32, note: Option<String> }, Cancel(u64), Close }
    enum Shrunk { Place { item: String, price: u32 }, Cancel(u64), Close }
    struct Id(u64);
    enum Expression<T> { Sum(Box<Self>, Box<Self>, T), Call { arguments: Vec<Self> }, Number(NonZeroU32) }
    struct Shop<A, B> { first: Result<A, ()>, timeout: Duration, second: BTreeMap<u8, Vec<Result<B, ()>>> }
    #[serde(try_from = "String")]
    #[derive(PartialEq, Eq, PartialOrd, Ord)]
    struct Date;
    struct Dated<T> { date: Date, by_date: BTreeMap<Date, T> }
    #[serde(untagged)]
    enum Untagged { Number(u8) }
}

impl TryFrom<String> for Date {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        (text == "2000-01-01").then_some(Self).ok_or("no date")
    }
}

#[test]
fn appended_variants_and_renames_are_compatible() {
    assert_eq!(change::<Order, Appended<u8>>(), "compatible");
    assert_eq!(change::<Order, Renamed>(), "compatible");
    assert_eq!(change::<Shop<Order, Order>, Shop<Order, Appended<u8>>>(), "compatible");
    assert_eq!(change::<Expression<Order>, Expression<Renamed>>(), "compatible");
}

#[test]
fn incompatible_change_is_named() {
    assert_eq!(change::<Order, Inserted>(), "`it::Close` has moved from position 2 to 3");
    assert_eq!(change::<Order, Removed>(), "`it::Cancel` was removed");
    assert_eq!(change::<Order, Swapped>(), "`it::Place.count` has moved from position 1 to 2");
    assert_eq!(change::<Order, Grown>(), "`it::Place.note` was added");
    assert_eq!(change::<Order, Shrunk>(), "`it::Place.count` was removed");
    assert_eq!(change::<(u8, u32), (u8, i32)>(), "`it.1` has changed from u32 to i32");
    assert_eq!(change::<[u8; 2], [u8; 3]>(), "`it.2` was added");
}

#[test]
fn change_is_found_in_generic_and_recursive_types() {
    let deep = change::<Shop<Order, Order>, Shop<Order, Grown>>();
    assert_eq!(deep, "`it.second.value.item::Ok.0::Place.note` was added");
    assert_eq!(change::<Expression<Order>, Expression<Removed>>(), "`it::Sum.2::Cancel` was removed");
}

#[test]
fn change_is_found_behind_a_type_that_checks_its_values() {
    assert_eq!(change::<Dated<u8>, Dated<i8>>(), "`it.by_date.value` has changed from u8 to i8");
    assert_eq!(change::<(NonZeroU32, u8), (NonZeroU32, i8)>(), "`it.1` has changed from u8 to i8");
}

/// Takes its fields only in their order.
struct Pair<T>(T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Pair<T> {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_struct("Pair", &["first", "second"], Pair(PhantomData))
    }
}

impl<'de, T: Deserialize<'de>> serde::de::Visitor<'de> for Pair<PhantomData<T>> {
    type Value = Pair<T>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a pair")
    }

    fn visit_seq<A: serde::de::SeqAccess<'de>>(self, mut fields: A) -> Result<Pair<T>, A::Error> {
        fields.next_element::<u8>()?;
        Ok(Pair(fields.next_element()?.expect("a second field")))
    }
}

#[test]
fn change_is_found_behind_a_visitor_that_is_written_by_hand() {
    assert_eq!(change::<Pair<u8>, Pair<i8>>(), "`it.second` has changed from u8 to i8");
}

#[test]
fn part_without_a_known_layout_is_skipped_and_named() {
    let schema = Schema::of::<Dated<(Untagged, u8)>>("it");
    let unchecked = ["it.date", "it.by_date.key", "it.by_date.value.0", "it.by_date.value.1"];
    assert_eq!(Vec::from_iter(schema.unchecked_places()), unchecked);
    assert_eq!(change::<(Date, u8), (Date, i8)>(), "compatible");
}

#[test]
fn alias_takes_no_position() {
    types! {
        enum Aliased {
            #[serde(alias = "Place", alias = "Acquire")]
            Buy { item: String, #[serde(alias = "count")] number: u32, price: u32 },
            Cancel(u64),
            Close,
        }
        enum Reordered { #[serde(alias = "Err")] Bad(u8), Good(u8) }
    }
    assert_eq!([change::<Order, Aliased>(), change::<Aliased, Order>()], ["compatible"; 2]);
    assert_eq!(change::<Result<u8, u8>, Reordered>(), "`it::Err` has moved from position 1 to 0");
}

#[test]
fn swap_is_found_among_regrouped_fields() {
    types! {
        struct Account { id: u64 }
        struct Transfer { from: Account, to: Account }
        struct Reversed { to: Account, from: Account }
    }
    assert_eq!(change::<Transfer, (Transfer,)>(), "compatible");
    assert_eq!(change::<Transfer, (Reversed,)>(), "`it.from` has moved from position 0 to 1");
}

#[test]
fn collection_that_would_drop_items_is_a_change() {
    use std::collections::{BTreeSet, BinaryHeap, LinkedList};
    assert_eq!(change::<BinaryHeap<u8>, BTreeSet<u8>>(), "`it` has changed from heap to set");
    assert_eq!(change::<LinkedList<u8>, BTreeSet<u8>>(), "`it` has changed from collection to set");
}

#[test]
fn comparison_of_any_texts_ends() {
    let endless = Schema::from_text("it: struct\nit.a: like it\nit.b: like it\n".into());
    assert_eq!(endless.changes_to(&endless), []);
    assert_eq!(endless.changes_to(&Schema::of::<u8>("it")).len(), 1);
}

#[test]
fn schema_has_its_golden_text() {
    let lines = [
        "it: enum",
        "it.Sum: struct",
        "it.Sum.0: like it",
        "it.Sum.1: like it",
        "it.Sum.2: option",
        "it.Sum.2.some: bool",
        "it.Call: struct",
        "it.Call.arguments: list",
        "it.Call.arguments.item: like it",
        "it.Number: struct",
        "it.Number.0: u32\n",
    ];
    assert_eq!(Schema::of::<Expression<Option<bool>>>("it").text(), lines.join("\n"));
}

#[test]
fn build_may_lack_an_appended_variant_but_not_displace_it() {
    types! {
        enum Displaced { Place(String, u32, u32), Cancel(u64), Close, Pay(u8), Refund(u8) }
        enum Cut { Place { item: String, count: u32, price: u32 }, Cancel(u64) }
    }
    let mut history = SchemaHistory::default();
    history.record(1, &Schema::of::<Order>("it"));
    history.record(2, &Schema::of::<Appended<u8>>("it"));
    let first =
        |history: &SchemaHistory, schema| history.changes_to(2, &schema).first().map(|it| it.what.clone());

    assert_eq!(first(&history, Schema::of::<Renamed>("it")), None);
    assert_eq!(first(&history, Schema::of::<Cut>("it")), Some("`it::Close` was removed".into()));
    assert_eq!(
        first(&history, Schema::of::<Displaced>("it")),
        Some("`it::Refund` has moved from position 3 to 4".into())
    );

    assert_eq!(
        history.changes_to(3, &Schema::of::<Order>("it")).len(),
        1,
        "a later release does not go back"
    );
    history.forget_before(2);
    assert_eq!(first(&history, Schema::of::<Order>("it")), Some("`it::Refund` was removed".into()));
}

#[test]
fn change_between_the_clocks_is_found_wherever_it_is() {
    use crate::{Timestamp, WallTime};
    types! {
        #[serde(transparent)]
        struct Due<T>(Box<T>);
    }

    assert_eq!(change::<Timestamp, WallTime>(), "`it` has changed from Timestamp to WallTime");
    assert_eq!(
        change::<(u8, Option<Due<WallTime>>), (u8, Option<Timestamp>)>(),
        "`it.1.some` has changed from WallTime to Timestamp"
    );
    assert_eq!(
        change::<Shop<Timestamp, Timestamp>, Shop<Timestamp, WallTime>>(),
        "`it.second.value.item::Ok.0` has changed from Timestamp to WallTime"
    );
    assert_eq!([change::<u64, WallTime>(), change::<Timestamp, Id>()], ["compatible"; 2]);
}

#[test]
fn clock_has_the_places_that_the_first_release_has_recorded() {
    let schema = Schema::of::<Option<crate::Timestamp>>("it");
    assert_eq!(schema.text(), "it: option\nit.some: u64\nit.some is a Timestamp\n");
    assert_eq!(schema.without_notes(), Schema::of::<Option<u64>>("it"));
}

#[test]
fn notes_do_not_reopen_a_change_that_was_accepted() {
    use crate::{Timestamp, WallTime};
    let [cluster, wall] = [Schema::of::<(i32, Timestamp)>("it"), Schema::of::<(i32, WallTime)>("it")];
    let mut history = SchemaHistory::default();
    history.record(1, &Schema::of::<(u32, u64)>("it"));
    history.record(1, &cluster.without_notes());
    assert_eq!(history.changes_to(1, &cluster), []);

    history.record(1, &cluster);
    assert_eq!(history.changes_to(1, &wall).len(), 1);
}
