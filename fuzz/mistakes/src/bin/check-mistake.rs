//! Runs the check, with its default settings, on the trial that the environment names.

use quorate_mistakes::{Service, TRIAL, Tool, Trial};

struct Check;

impl Tool for Check {
    fn run<S: Service>(self) {
        quorate_sim::check_with::<S>(Trial::command::<S>).invariant(Trial::invariant::<S>(), S::is_valid);
    }
}

fn main() {
    TRIAL.run(Check);
}
