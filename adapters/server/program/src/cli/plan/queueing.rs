//! Waiting times of a queue with several servers (M/M/c).

/// Requests that arrive at random and wait for the next free server. Service times are exponential.
#[derive(Clone, Copy, Debug)]
pub(super) struct Queue {
    servers: u32,
    /// Mean number of busy servers: the arrival rate times the service time.
    load: f64,
    /// Mean service time in seconds.
    service_time: f64,
    waiting_probability: f64,
}

impl Queue {
    /// Returns `None` if the servers are too few, so that the queue grows without limit.
    pub(super) fn new(servers: u32, load: f64, service_time: f64) -> Option<Self> {
        let blocking_probability = erlang_b(servers, load);
        // The Erlang C formula, expressed through Erlang B.
        let waiting_probability =
            blocking_probability / (1.0 - load / f64::from(servers) * (1.0 - blocking_probability));
        (load < f64::from(servers)).then_some(Self { servers, load, service_time, waiting_probability })
    }

    pub(super) const fn servers(&self) -> u32 {
        self.servers
    }

    /// Probability that a request has to wait (Erlang C).
    pub(super) const fn waiting_probability(&self) -> f64 {
        self.waiting_probability
    }

    /// Mean time from arrival to completion, in seconds.
    pub(super) fn mean_response_time(&self) -> f64 {
        self.service_time * (1.0 + self.waiting_probability / (f64::from(self.servers) - self.load))
    }

    /// Time within which this fraction of the requests is complete, in seconds.
    pub(super) fn response_time(&self, fraction: f64) -> f64 {
        let is_too_short = |seconds| self.probability_of_more_than(seconds) > 1.0 - fraction;

        let mut low = 0.0;
        let mut high = self.service_time;
        while is_too_short(high) {
            low = high;
            high *= 2.0;
        }

        // Bisection: each step halves the error.
        for _ in 0..40 {
            let middle = f64::midpoint(low, high);
            if is_too_short(middle) {
                low = middle;
            } else {
                high = middle;
            }
        }
        high
    }

    /// Probability that a request takes longer than `seconds`. The response time is the service time plus any
    /// waiting time. The waiting time is exponential, with the rate of the free capacity.
    fn probability_of_more_than(&self, seconds: f64) -> f64 {
        let service_times = seconds / self.service_time;
        let spare = f64::from(self.servers) - self.load - 1.0;
        // The term is `(1 - exp(-service_times * spare)) / spare`. Near `spare = 0`, its limit
        // `service_times` is used to avoid a division by zero.
        let waiting_term =
            if spare.abs() < 1e-9 { service_times } else { -(-service_times * spare).exp_m1() / spare };
        (-service_times).exp() * (1.0 + self.waiting_probability * waiting_term)
    }
}

/// Probability that all servers are busy in a system without a queue (Erlang B).
fn erlang_b(servers: u32, load: f64) -> f64 {
    (1..=servers).fold(1.0, |blocked, server| load * blocked / (f64::from(server) + load * blocked))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_close(found: f64, expected: f64) {
        assert!((found / expected - 1.0).abs() < 1e-5, "{found} is not {expected}");
    }

    #[test]
    fn erlang_formulas_match_published_values() {
        assert_close(erlang_b(10, 8.0), 0.121_661);
        for (servers, load, waits) in
            [(2, 1.0, 1.0 / 3.0), (3, 2.0, 4.0 / 9.0), (10, 8.0, 0.409_18), (100, 90.0, 0.216_94)]
        {
            assert_close(Queue::new(servers, load, 1.0).expect("enough").waiting_probability(), waits);
        }
    }

    #[test]
    fn single_server_has_exponential_response_times() {
        let queue = Queue::new(1, 0.75, 0.002).expect("enough");
        assert_close(queue.mean_response_time(), 0.008);
        assert_close(queue.response_time(0.99), 0.008 * 100_f64.ln());
    }

    #[test]
    fn response_times_agree_with_their_mean() {
        // The mean is the integral of the probability of more.
        for (servers, load) in [(2, 1.0), (2, 1.9), (4, 3.0), (8, 1.0)] {
            let queue = Queue::new(servers, load, 1.0).expect("enough");
            let sum: f64 = (0..200_000)
                .map(|step| queue.probability_of_more_than(f64::from(step) / 1_000.0 + 5e-4))
                .sum();
            assert_close(sum / 1_000.0, queue.mean_response_time());
        }
    }

    #[test]
    fn overloaded_queue_is_refused() {
        assert!(Queue::new(2, 2.0, 1.0).is_none());
    }
}
