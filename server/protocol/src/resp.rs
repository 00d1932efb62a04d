//! RESP, the Redis wire protocol: request decoding and reply encoding. This module does no IO and knows no commands.

mod integer;
mod lookahead;
mod reply;
mod request;

pub use integer::parse_integer;
pub use lookahead::first_arguments;
pub use reply::{Frame, ProtocolVersion, ReplyWriter};
pub use request::{
    Arguments, MAX_ARGUMENTS, MAX_INLINE_LEN, ProtocolError, RequestDecoder, RequestLimits, split_inline,
};
