//! Lua scripts.

pub mod lua;
