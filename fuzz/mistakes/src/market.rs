//! A market with accounts, auctions and escrow. Amounts are millionths of the currency.

use crate::{Service, has};
use arbitrary::{Arbitrary, Unstructured};
use quorate::{EntryMeta, Event, State, Timestamp, WallTime};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const MAX_TEXT_BYTES: usize = 40;
const MAX_AMOUNT: u64 = 1_000_000_000_000_000;
const MAX_SUPPLY: u64 = 1000 * MAX_AMOUNT;
const FEE_PPM: u64 = 50_000;
const MAX_AUCTION_SECS: u64 = 30 * 86_400;
/// The time that an auction stays open after a bid, at least.
const GRACE_PERIOD: Duration = Duration::from_mins(2);
/// The time after which an undisputed escrow pays the seller.
const ESCROW_PERIOD: Duration = Duration::from_hours(72);

/// A request of a customer. The first `u64` is the account that acts.
#[derive(Arbitrary, Clone, Debug, Serialize, Deserialize)]
pub enum Command {
    /// Opens an account with a unique name.
    Register(String),
    /// Closes an account without money, auctions or open escrows.
    Close(u64),
    /// Adds an amount.
    Deposit(u64, u64),
    /// Pays out an amount that no bid holds.
    Withdraw(u64, u64),
    /// Starts an auction with a title, a minimum bid, an end in Unix seconds, and a price that wins at once.
    List(u64, String, u64, u64, Option<u64>),
    /// Bids an amount on a lot. The event `sold/<lot>` gives the winner the ID of the escrow.
    Bid(u64, String, u64),
    /// Withdraws a lot without bids.
    Delist(u64, String),
    /// Pays an escrow to the seller, as its buyer.
    Confirm(u64, u64),
    /// Stops the timer of an escrow, as its buyer and with a reason.
    Dispute(u64, u64, String),
    /// Returns an escrow to the buyer, as its seller.
    Refund(u64, u64),
}

/// The result of a command.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Reply {
    /// The command has taken effect.
    Done,
    /// The ID of the new account.
    Registered(u64),
    /// The ID of the new lot, such as `lot-1001`.
    Listed(String),
    /// The command has had no effect, for this reason.
    Refused(String),
}

type Checked<T> = Result<T, &'static str>;

#[derive(Debug, Serialize, Deserialize)]
struct Account {
    name: String,
    balance: u64,
    /// The part of the balance that leading bids hold.
    held: u64,
}

#[derive(Debug, Serialize, Deserialize)]
struct Lot {
    seller: u64,
    title: String,
    minimum: u64,
    buy_now: Option<u64>,
    end: WallTime,
    /// The bidder and the amount.
    best: Option<(u64, u64)>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Stage {
    Held,
    Disputed(String),
    Paid,
    Refunded,
}

#[derive(Debug, Serialize, Deserialize)]
struct Escrow {
    buyer: u64,
    seller: u64,
    amount: u64,
    due: Timestamp,
    stage: Stage,
}

impl Escrow {
    fn is_open(&self) -> bool {
        matches!(self.stage, Stage::Held | Stage::Disputed(_))
    }
}

/// All accounts, running auctions and escrows.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Market {
    accounts: BTreeMap<u64, Account>,
    names: BTreeMap<String, u64>,
    lots: BTreeMap<String, Lot>,
    endings: BTreeSet<(WallTime, String)>,
    escrows: BTreeMap<u64, Escrow>,
    /// Deposits minus withdrawals.
    supply: u64,
    fees: u64,
    last_account: u64,
    last_lot: u64,
    last_escrow: u64,
    #[serde(skip)]
    events: Vec<Event>,
}

impl State for Market {
    type Command = Command;
    type Reply = Reply;

    fn apply(&mut self, entry: EntryMeta, command: &Command) -> Reply {
        self.execute(entry, command).unwrap_or_else(|reason| Reply::Refused(reason.into()))
    }

    fn deadline(&self) -> Option<Timestamp> {
        let has_timer =
            |escrow: &&Escrow| if has(8) { escrow.is_open() } else { escrow.stage == Stage::Held };
        self.escrows.values().filter(has_timer).map(|escrow| escrow.due).min()
    }

    fn wall_deadline(&self) -> Option<WallTime> {
        self.endings.first().map(|&(end, _)| end)
    }

    fn tick(&mut self, entry: EntryMeta) {
        let has_ended = |end| if has(2) { end < entry.wall_time } else { end <= entry.wall_time };
        while let Some((end, lot)) = self.endings.first().cloned()
            && has_ended(end)
        {
            self.end_auction(&lot, entry.time);
        }

        let held = self.escrows.iter().filter(|(_, escrow)| escrow.stage == Stage::Held);
        let due: Vec<u64> = held.filter(|(_, escrow)| escrow.due <= entry.time).map(|(&id, _)| id).collect();
        for id in due {
            self.pay_seller(id);
        }
    }

    fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }
}

impl Market {
    fn execute(&mut self, entry: EntryMeta, command: &Command) -> Checked<Reply> {
        match *command {
            Command::Register(ref name) => {
                check_text(name)?;
                require(!self.names.contains_key(name), "name is taken")?;
                self.last_account += 1;
                self.accounts.insert(self.last_account, Account { name: name.clone(), balance: 0, held: 0 });
                self.names.insert(name.clone(), self.last_account);
                return Ok(Reply::Registered(self.last_account));
            }
            Command::Close(id) => self.close(id)?,
            Command::Deposit(id, amount) => {
                check_amount(amount)?;
                require(self.supply + amount <= MAX_SUPPLY, "market holds too much money")?;
                self.accounts.get_mut(&id).ok_or("unknown account")?.balance += amount;
                self.supply += amount;
            }
            Command::Withdraw(id, amount) => {
                check_amount(amount)?;
                let account = self.accounts.get_mut(&id).ok_or("unknown account")?;
                let available = if has(5) { account.balance } else { account.balance - account.held };
                require(amount <= available, "insufficient funds")?;
                account.balance -= amount;
                self.supply -= amount;
            }
            Command::List(seller, ref title, minimum, end_secs, buy_now) => {
                let now_secs = entry.wall_time.as_unix().as_secs();
                require(self.accounts.contains_key(&seller), "unknown account")?;
                check_text(title)?;
                check_amount(minimum)?;
                require(
                    buy_now.is_none_or(|price| (minimum..=MAX_AMOUNT).contains(&price)),
                    "invalid price",
                )?;
                require(end_secs > now_secs, "end is in the past")?;
                require(end_secs - now_secs <= MAX_AUCTION_SECS, "end is too late")?;

                self.last_lot += 1;
                let id = format!("lot-{}", 1000 + self.last_lot);
                let end = WallTime::from_unix(Duration::from_secs(end_secs));
                let lot = Lot { seller, title: title.clone(), minimum, buy_now, end, best: None };
                self.lots.insert(id.clone(), lot);
                self.endings.insert((end, id.clone()));
                return Ok(Reply::Listed(id));
            }
            Command::Bid(bidder, ref lot, amount) => self.bid(entry, bidder, lot, amount)?,
            Command::Delist(seller, ref id) => {
                let lot = self.lots.get(id).ok_or("unknown lot")?;
                require(lot.seller == seller, "not the seller")?;
                require(lot.best.is_none(), "lot has bids")?;
                if !has(3) {
                    self.endings.remove(&(lot.end, id.clone()));
                }
                self.lots.remove(id);
            }
            Command::Confirm(buyer, id) => {
                let escrow = self.escrows.get(&id).ok_or("unknown escrow")?;
                require(escrow.buyer == buyer, "not the buyer")?;
                require(escrow.is_open(), "escrow is closed")?;
                self.pay_seller(id);
            }
            Command::Dispute(buyer, id, ref reason) => {
                check_text(reason)?;
                let escrow = self.escrows.get_mut(&id).ok_or("unknown escrow")?;
                require(escrow.buyer == buyer, "not the buyer")?;
                require(escrow.stage == Stage::Held, "escrow is closed or disputed")?;
                escrow.stage = Stage::Disputed(reason.clone());
            }
            Command::Refund(seller, id) => {
                let escrow = self.escrows.get_mut(&id).ok_or("unknown escrow")?;
                require(escrow.seller == seller, "not the seller")?;
                require(
                    if has(10) { escrow.stage != Stage::Paid } else { escrow.is_open() },
                    "escrow is closed",
                )?;
                escrow.stage = Stage::Refunded;
                party(&mut self.accounts, escrow.buyer).balance += escrow.amount;
            }
        }
        Ok(Reply::Done)
    }

    fn close(&mut self, id: u64) -> Checked<()> {
        let account = self.accounts.get(&id).ok_or("unknown account")?;
        let is_party = |escrow: &Escrow| escrow.seller == id || (!has(7) && escrow.buyer == id);
        require(account.balance == 0, "account has money")?;
        require(self.lots.values().all(|lot| lot.seller != id), "account has auctions")?;
        require(
            !self.escrows.values().filter(|escrow| escrow.is_open()).any(is_party),
            "account has escrows",
        )?;

        if !has(1) {
            self.names.remove(&account.name);
        }
        self.accounts.remove(&id);
        Ok(())
    }

    fn bid(&mut self, entry: EntryMeta, bidder: u64, id: &str, amount: u64) -> Checked<()> {
        check_amount(amount)?;
        let account = self.accounts.get(&bidder).ok_or("unknown account")?;
        let lot = self.lots.get_mut(id).ok_or("unknown lot")?;
        require(lot.seller != bidder, "sellers cannot bid")?;
        require(amount >= lot.best.map_or(lot.minimum, |(_, best)| best + 1), "bid is too low")?;
        let own_bid = lot.best.filter(|&(leader, _)| leader == bidder).map_or(0, |(_, best)| best);
        require(amount - own_bid <= account.balance - account.held, "insufficient funds")?;

        if let Some((leader, best)) = lot.best
            && !(has(6) && leader == bidder)
        {
            party(&mut self.accounts, leader).held -= best;
        }
        party(&mut self.accounts, bidder).held += amount;
        lot.best = Some((bidder, amount));

        let earliest_end = entry.wall_time.after(GRACE_PERIOD);
        if lot.buy_now.is_some_and(|price| amount >= price) {
            self.end_auction(id, entry.time);
        } else if lot.end < earliest_end {
            if !has(4) {
                self.endings.remove(&(lot.end, id.into()));
                self.endings.insert((earliest_end, id.into()));
            }
            lot.end = earliest_end;
        }
        Ok(())
    }

    fn end_auction(&mut self, id: &str, now: Timestamp) {
        let lot = self.lots.remove(id).expect("each ending has a lot");
        assert!(self.endings.remove(&(lot.end, id.into())), "each lot has an ending");
        let Some((buyer, amount)) = lot.best else { return };

        let account = party(&mut self.accounts, buyer);
        account.held -= amount;
        account.balance -= amount;

        self.last_escrow += 1;
        let due = now.after(ESCROW_PERIOD);
        self.escrows
            .insert(self.last_escrow, Escrow { buyer, seller: lot.seller, amount, due, stage: Stage::Held });
        self.events.push(Event::new(format!("sold/{id}"), &self.last_escrow));
    }

    fn pay_seller(&mut self, id: u64) {
        let escrow = self.escrows.get_mut(&id).expect("the caller has found the escrow");
        let fee =
            if has(9) { escrow.amount * FEE_PPM / 1_000_000 } else { escrow.amount / (1_000_000 / FEE_PPM) };
        escrow.stage = Stage::Paid;
        party(&mut self.accounts, escrow.seller).balance += escrow.amount - fee;
        self.fees += fee;
    }
}

fn party(accounts: &mut BTreeMap<u64, Account>, id: u64) -> &mut Account {
    accounts.get_mut(&id).expect("an account outlives its bids and open escrows")
}

fn require(condition: bool, reason: &'static str) -> Checked<()> {
    if condition { Ok(()) } else { Err(reason) }
}

fn check_text(text: &str) -> Checked<()> {
    require(!text.trim().is_empty() && text.len() <= MAX_TEXT_BYTES, "text is empty or too long")
}

fn check_amount(amount: u64) -> Checked<()> {
    require((1..=MAX_AMOUNT).contains(&amount), "amount is zero or too large")
}

impl Service for Market {
    const MISTAKES: [&str; 10] = [
        "a closed account keeps its name",
        "an auction is still open at its deadline",
        "a withdrawn lot keeps its ending",
        "a late bid extends the lot but not its ending",
        "a withdrawal takes money that a bid holds",
        "a bidder who raises the own bid holds both amounts",
        "a buyer closes the account during an escrow",
        "the deadline includes disputed escrows",
        "the fee of a large sale overflows",
        "an escrow is refunded twice",
    ];

    fn is_valid(&self) -> bool {
        let exists = |id| self.accounts.contains_key(&id);
        let open = || self.escrows.values().filter(|escrow| escrow.is_open());
        let balances: u64 = self.accounts.values().map(|account| account.balance).sum();
        let in_escrow: u64 = open().map(|escrow| escrow.amount).sum();
        let accounts_are_valid = self.accounts.iter().all(|(id, account)| {
            let bids = self.lots.values().filter_map(|lot| lot.best).filter(|(bidder, _)| bidder == id);
            account.held == bids.map(|(_, amount)| amount).sum::<u64>()
                && account.held <= account.balance
                && self.names.get(&account.name) == Some(id)
        });

        accounts_are_valid
            && balances + in_escrow + self.fees == self.supply
            && self.names.len() == self.accounts.len()
            && self.endings.len() == self.lots.len()
            && self.endings.iter().all(|(end, id)| self.lots.get(id).is_some_and(|lot| lot.end == *end))
            && self.lots.values().all(|lot| exists(lot.seller))
            && open().all(|escrow| exists(escrow.buyer) && exists(escrow.seller))
    }

    fn generate(input: &mut Unstructured<'_>) -> arbitrary::Result<Command> {
        let account = |input: &mut Unstructured<'_>| input.int_in_range(1..=3);
        let amount = |input: &mut Unstructured<'_>| input.int_in_range(0..=5).map(|tens: u64| tens * 10);
        let lot = |input: &mut Unstructured<'_>| input.int_in_range(1001..=1002).map(|n| format!("lot-{n}"));
        let escrow = |input: &mut Unstructured<'_>| input.int_in_range(1..=2);
        Ok(match input.int_in_range(0..=14)? {
            0 | 1 => Command::Register(input.choose(&["ann", "bob", "eve", ""])?.to_string()),
            2 => Command::Close(account(input)?),
            3 | 4 => Command::Deposit(account(input)?, amount(input)?),
            5 => Command::Withdraw(account(input)?, amount(input)?),
            6 | 7 => {
                // A generator does not know the date of its entry, so the end is on any day before 2100.
                let end_secs =
                    input.int_in_range(0..=47_481)? * 86_400 + input.choose(&[60, 3_600, 43_200])?;
                let buy_now = if input.arbitrary()? { Some(amount(input)?) } else { None };
                Command::List(account(input)?, "lamp".into(), input.int_in_range(0..=20)?, end_secs, buy_now)
            }
            8..=10 => Command::Bid(account(input)?, lot(input)?, amount(input)?),
            11 => Command::Delist(account(input)?, lot(input)?),
            12 => Command::Confirm(account(input)?, escrow(input)?),
            13 => Command::Dispute(account(input)?, escrow(input)?, "damaged".into()),
            _ => Command::Refund(account(input)?, escrow(input)?),
        })
    }
}
