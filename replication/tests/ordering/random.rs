//! The only source of randomness, so that a run is a function of its seed.

/// Independent random streams, so that an additional draw for one purpose does not shift the draws for the others.
pub struct RandomStreams {
    /// What clients request.
    pub workload: Random,
    /// The fault schedule: times, kinds and targets. No draw may depend on the state of the cluster.
    pub faults: Random,
    /// The parts of faults that depend on that state, such as crash points, torn writes and downtimes.
    pub damage: Random,
    /// Message delays and losses.
    pub network: Random,
    /// The scheduling of threads, disks, clients and checks.
    pub timing: Random,
}

impl RandomStreams {
    pub fn new(seed: u64) -> RandomStreams {
        let mut seeds = Random::new(seed);
        let [workload, faults, damage, network, timing] = std::array::from_fn(|_| Random::new(seeds.next()));
        RandomStreams { workload, faults, damage, network, timing }
    }
}

/// xorshift64*.
pub struct Random(u64);

impl Random {
    pub fn new(seed: u64) -> Random {
        Random(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ 0xD1B5_4A32_D192_ED03 | 1)
    }

    fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_F491_4F6C_DD1D)
    }

    /// Returns a number in `0..end`.
    pub fn below(&mut self, end: u64) -> u64 {
        (self.next() >> 11) % end
    }

    /// Returns a number in `first..=last`.
    pub fn between(&mut self, first: u64, last: u64) -> u64 {
        first + self.below(last - first + 1)
    }

    /// Returns true with the given probability, in percent.
    pub fn percent(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }
}
