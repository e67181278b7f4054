//! The universal scalability law (Gunther, *Guerrilla Capacity Planning*, 2007), fitted to measurements.

mod measurements;

pub(crate) use measurements::fit as fit_measurements;

use measurements::Measurement;

/// Throughput `X(n) = throughput_of_one * n / (1 + contention * (n - 1) + coherency * n * (n - 1))`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scalability {
    throughput_of_one: f64,
    /// The serial fraction of the work.
    contention: f64,
    /// Cost of each pair of clients that exchanges data, as a fraction of the work.
    coherency: f64,
}

/// Selects the coefficients that a fit determines. A coefficient that is not selected is fixed at zero.
#[derive(Clone, Copy)]
struct Costs {
    contention: bool,
    coherency: bool,
}

/// Number of different loads that a fit needs.
const MIN_LOADS: usize = 6;
/// Number of iterations of a fit. Each iteration gains about one digit of precision.
const ROUNDS: usize = 50;

impl Scalability {
    /// Finds the curve with the least squared error.
    ///
    /// # Errors
    /// Fails if there are fewer than six different loads.
    fn fit(measured: &[Measurement]) -> Result<Self, String> {
        let mut loads: Vec<_> = measured.iter().map(|(load, _)| load.to_bits()).collect();
        loads.sort_unstable();
        loads.dedup();
        if loads.len() < MIN_LOADS {
            return Err(format!(
                "{} different loads were measured, and the fit needs {MIN_LOADS}: \
                 measure with other numbers of clients",
                loads.len()
            ));
        }

        // Costs cannot be negative. If the best curve has a negative cost, the best valid curve omits that
        // cost.
        let candidates = [
            Costs { contention: true, coherency: true },
            Costs { contention: true, coherency: false },
            Costs { contention: false, coherency: true },
            Costs { contention: false, coherency: false },
        ];
        let is_valid =
            |curve: &Self| curve.contention >= 0.0 && curve.coherency >= 0.0 && curve.throughput_of_one > 0.0;
        let curves = candidates.into_iter().map(|costs| Self::fit_costs(measured, costs)).filter(is_valid);
        let best = curves
            .min_by(|left, right| left.squared_error(measured).total_cmp(&right.squared_error(measured)));
        best.ok_or_else(|| "no curve fits the measurements; check them".to_owned())
    }

    /// Fits a curve with the given costs, by iteratively reweighted least squares.
    ///
    /// `load / throughput` is linear in the costs, so each round has a direct solution. The weights convert
    /// errors of that ratio into errors of the throughput. They depend on the curve, so each round uses the
    /// curve of the round before.
    fn fit_costs(measured: &[Measurement], costs: Costs) -> Self {
        let mut curve = Self { throughput_of_one: 0.0, contention: 0.0, coherency: 0.0 };
        for round in 0..ROUNDS {
            let mut equations = [[0.0; 4]; 3];
            for &(load, throughput) in measured {
                let time = load / throughput;
                let expected = if round == 0 { time } else { load / curve.throughput(load) };
                let weight = load.powi(2) / (time * expected.powi(3));
                let terms = [
                    1.0,
                    if costs.contention { load - 1.0 } else { 0.0 },
                    if costs.coherency { load * (load - 1.0) } else { 0.0 },
                    time,
                ];
                for (equation, term) in equations.iter_mut().zip(terms) {
                    for (sum, other_term) in equation.iter_mut().zip(terms) {
                        *sum += weight * term * other_term;
                    }
                }
            }

            // The equation of an omitted cost becomes `cost = 0`.
            if !costs.contention {
                equations[1][1] = 1.0;
            }
            if !costs.coherency {
                equations[2][2] = 1.0;
            }

            let [time_of_one, contention, coherency] = solve(equations);
            curve = Self {
                throughput_of_one: 1.0 / time_of_one,
                contention: contention / time_of_one,
                coherency: coherency / time_of_one,
            };
        }
        curve
    }

    fn squared_error(&self, measured: &[Measurement]) -> f64 {
        measured.iter().map(|(load, throughput)| (self.throughput(*load) - throughput).powi(2)).sum()
    }

    /// Requests per second at a load.
    pub(crate) fn throughput(&self, load: f64) -> f64 {
        let costs = self.contention * (load - 1.0) + self.coherency * load * (load - 1.0);
        self.throughput_of_one * load / (1.0 + costs)
    }

    /// Returns the highest throughput, and the load that reaches it. If `coherency` is zero, the throughput
    /// only approaches a limit, and the load is `None`.
    pub(crate) fn peak(&self) -> (f64, Option<f64>) {
        if self.coherency == 0.0 {
            return (self.throughput_of_one / self.contention.min(1.0), None);
        }
        let load = ((1.0 - self.contention).max(0.0) / self.coherency).sqrt().max(1.0);
        (self.throughput(load), Some(load))
    }

    /// The lowest load at which the curve reaches `throughput`, or `None` if it never does.
    pub(crate) fn load_for(&self, throughput: f64) -> Option<f64> {
        // `X(n) = throughput` is a quadratic equation in `n`. This is its smaller solution.
        let parallel_fraction = 1.0 - self.contention;
        let slope = self.throughput_of_one - throughput * (self.contention - self.coherency);
        let discriminant = slope.powi(2) - 4.0 * throughput.powi(2) * self.coherency * parallel_fraction;
        let load = (2.0 * throughput * parallel_fraction / (slope + discriminant.sqrt())).max(1.0);
        let has_solution = slope > 0.0 && discriminant >= 0.0;
        // The factor allows for rounding errors.
        (has_solution && self.throughput(load) > 0.999 * throughput).then_some(load)
    }
}

/// Solves three linear equations by Gauss-Jordan elimination with partial pivoting.
fn solve(mut equations: [[f64; 4]; 3]) -> [f64; 3] {
    for column in 0..3 {
        let magnitude = |row: &usize| equations[*row][column].abs();
        let largest = (column..3).max_by(|left, right| magnitude(left).total_cmp(&magnitude(right)));
        equations.swap(column, largest.unwrap_or(column));

        let pivot = equations[column];
        for row in (0..3).filter(|row| *row != column) {
            let factor = equations[row][column] / pivot[column];
            for (value, pivot_value) in equations[row].iter_mut().zip(pivot) {
                *value -= factor * pivot_value;
            }
        }
    }
    [0, 1, 2].map(|column| equations[column][3] / equations[column][column])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The SPEC SDM91 benchmark, from the package `usl` of R.
    const SDM91: [Measurement; 7] = [
        (1.0, 64.9),
        (18.0, 995.9),
        (36.0, 1652.4),
        (72.0, 1853.2),
        (108.0, 1828.9),
        (144.0, 1775.0),
        (216.0, 1702.2),
    ];

    fn assert_close(found: f64, expected: f64, digits: f64) {
        assert!((found / expected - 1.0).abs() < digits, "{found} is not {expected}");
    }

    #[test]
    fn fit_matches_the_package_usl_of_r() {
        let curve = Scalability::fit(&SDM91).expect("enough");
        assert_close(curve.contention, 0.027_728_5, 1e-5);
        assert_close(curve.coherency, 0.000_104_4, 1e-3);
        assert_close(curve.throughput_of_one, 89.9952, 1e-6);
        assert_close(curve.peak().1.expect("a peak"), 96.5, 1e-3);
    }

    #[test]
    fn fit_finds_the_curve_of_exact_measurements() {
        for (contention, coherency) in [(0.1, 0.001), (0.0, 0.001), (0.1, 0.0), (0.0, 0.0)] {
            let curve = Scalability { throughput_of_one: 500.0, contention, coherency };
            let measured = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0].map(|load| (load, curve.throughput(load)));
            let found = Scalability::fit(&measured).expect("enough");
            assert_close(found.throughput(100.0), curve.throughput(100.0), 1e-6);
        }
    }

    #[test]
    fn costs_are_never_negative() {
        // More than twice the throughput with two clients, as with group commit.
        let measured =
            [(1.0, 100.0), (2.0, 250.0), (4.0, 600.0), (8.0, 1300.0), (16.0, 2500.0), (32.0, 4000.0)];
        let curve = Scalability::fit(&measured).expect("enough");
        assert!(curve.contention >= 0.0 && curve.coherency >= 0.0, "{curve:?}");
    }

    #[test]
    fn throughput_without_coherency_costs_has_a_limit() {
        let curve = Scalability { throughput_of_one: 500.0, contention: 0.1, coherency: 0.0 };
        assert_eq!(curve.peak(), (5_000.0, None));
        assert!(curve.load_for(4_990.0).is_some() && curve.load_for(5_010.0).is_none());
    }

    #[test]
    fn too_few_loads_are_refused() {
        let mut measured = SDM91[..5].to_vec();
        measured.push(SDM91[4]);
        let refused = Scalability::fit(&measured).expect_err("a repeated load does not count");
        assert!(refused.contains("5 different loads") && refused.contains("needs 6"), "{refused}");
    }

    #[test]
    fn load_for_a_throughput_is_the_lowest() {
        let curve = Scalability::fit(&SDM91).expect("enough");
        for throughput in [80.0, 1_000.0, 1_800.0] {
            let load = curve.load_for(throughput).expect("below the peak");
            assert!(curve.peak().1.is_some_and(|peak| load <= peak));
            assert_close(curve.throughput(load).max(throughput), curve.throughput(load), 1e-6);
        }
        let (peak, _) = curve.peak();
        assert!(curve.load_for(peak * 0.999).is_some() && curve.load_for(peak * 1.001).is_none());
    }
}
