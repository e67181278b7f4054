//! Tests of replicas and services on threads.

mod hangs;
mod replica;
mod services;
mod threads;
mod transactions;
