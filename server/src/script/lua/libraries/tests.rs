//! Tests of the libraries.
