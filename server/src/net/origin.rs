//! The origin of a connection, as far as limits on clients distinguish it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// A set of addresses that one party can use at will: one IPv4 address, one IPv6 /64 network, or all loopback
/// addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Origin(IpAddr);

impl Origin {
    pub(crate) fn of(address: IpAddr) -> Origin {
        Origin(match address.to_canonical() {
            address if address.is_loopback() => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address => address,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Origin;

    #[test]
    fn addresses_of_one_party_share_an_origin() {
        let same = |a: &str, b: &str| Origin::of(a.parse().unwrap()) == Origin::of(b.parse().unwrap());
        assert!(same("127.0.0.1", "127.9.9.9") && same("127.0.0.1", "::1"));
        assert!(same("2001:db8::1", "2001:db8::ffff:2") && same("10.0.0.1", "::ffff:10.0.0.1"));
        assert!(!same("10.0.0.1", "10.0.0.2") && !same("2001:db8::1", "2001:db8:0:1::1"));
    }
}
