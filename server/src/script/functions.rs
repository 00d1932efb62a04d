//! Function libraries on the leader's script thread: the subcommands of `FUNCTION`, and the lookup for `FCALL`.
//!
//! The replicated state has each library's source, and an index of what it has registered. The VM keeps a library
//! loaded until that index changes. Its variables are not replicated (L5).

use super::host::Execution;
use super::lua::{Abort, MAX_SOURCE_LEN, Script, Vm, check_source_len, library_id, library_name};
use crate::redis::{FunctionRequest, RequestError, RestorePolicy, invalid};
use crate::resp::Frame;
use bytes::Bytes;
use skink_engine::command::Pattern;
use skink_engine::command::family::library::{Function, LibrariesSize, LibrariesTooLarge, Library, MAX_LIBRARIES_LEN};
use skink_engine::command::rdb::{Encoder, Limits, Payload};
use skink_engine::engine::Draft;
use skink_replication::batch::round::CurrentScript;
use std::collections::{BTreeMap, HashMap, HashSet};

/// The most bytes in the pattern of `FUNCTION LIST`.
const MAX_PATTERN_LEN: usize = 1024;

/// A result, or else an error reply after which the call goes on, or else the end of the call.
type Answer<T> = Result<Result<T, RequestError>, Abort>;

impl From<LibrariesTooLarge> for Abort {
    fn from(error: LibrariesTooLarge) -> Abort {
        Abort::Rejected(error.to_string())
    }
}

/// The decoded index of the libraries, as a draft has last had it.
#[derive(Default)]
pub(super) struct Catalog {
    index: Bytes,
    libraries: Vec<Library>,
    /// The positions of each function's library and of the function in that, by its name in lower case.
    functions: HashMap<Vec<u8>, (usize, usize)>,
}

impl Catalog {
    fn of(index: Bytes) -> Catalog {
        let (libraries, mut functions) = (Library::decode_index(&index), HashMap::new());
        for (outer, library) in libraries.iter().enumerate() {
            for (inner, function) in library.functions.iter().enumerate() {
                functions.insert(function.name.as_bytes().to_ascii_lowercase(), (outer, inner));
            }
        }
        Catalog { index, libraries, functions }
    }
}

/// What a request about functions borrows from its call.
pub(super) struct Functions<'a, 'e> {
    pub(super) vm: &'a mut Vm,
    pub(super) current_script: &'a CurrentScript,
    pub(super) catalog: &'a mut Catalog,
    pub(super) execution: &'a mut Execution<'e>,
}

impl Functions<'_, '_> {
    fn refresh_catalog(&mut self) -> Result<(), Abort> {
        let index = self.execution.on_draft(Draft::library_index)?;
        if index != self.catalog.index {
            *self.catalog = Catalog::of(index);
            self.vm.unload_libraries();
        }
        Ok(())
    }

    /// Returns the script that calls a function.
    pub(super) fn find(&mut self, name: &[u8]) -> Answer<Script> {
        self.refresh_catalog()?;
        let Some(&(outer, inner)) = self.catalog.functions.get(&name.to_ascii_lowercase()) else {
            return Ok(Err(invalid("Function not found")));
        };
        let library = &self.catalog.libraries[outer];
        let compiled = match self.vm.cached(&library.id) {
            Some(compiled) => Ok(compiled),
            None => match self.execution.on_draft(|draft| draft.library_source(&library.name))? {
                Some(source) => self.vm.compile_library(&source),
                None => Err(invalid(format!("library '{}' was lost in a salvage; load it again", library.name))),
            },
        };
        Ok(compiled.map(|compiled| compiled.calling(&library.name, &library.functions[inner])))
    }

    /// Returns the reply to a subcommand of `FUNCTION`.
    pub(super) fn answer(&mut self, request: &FunctionRequest) -> Result<Frame, Abort> {
        let _limit = self.current_script.limit_loading();
        self.refresh_catalog()?;
        let reply = match request {
            FunctionRequest::Load { source, replace } => {
                let policy = if *replace { RestorePolicy::Replace } else { RestorePolicy::Append };
                let exists = |name: &str| format!("Library '{name}' already exists");
                self.load(vec![source.clone()], policy, exists)?.and(library_name(source)).map(Frame::bulk)
            }
            FunctionRequest::Restore { payload, policy } => match sources_in(payload) {
                Ok(sources) => {
                    self.load(sources, *policy, |name| format!("Library {name} already exists"))?.map(|()| Frame::OK)
                }
                Err(error) => Err(error),
            },
            FunctionRequest::Delete(name) => {
                let mut libraries = self.catalog.libraries.clone();
                libraries.retain(|library| library.name.as_bytes() != name);
                if libraries.len() == self.catalog.libraries.len() {
                    Err(invalid("Library not found"))
                } else {
                    self.execution.on_draft(|draft| draft.set_libraries(&libraries, &[]))?;
                    Ok(Frame::OK)
                }
            }
            FunctionRequest::Flush => {
                Ok(self.execution.on_draft(|it| it.set_libraries(&[], &[])).map(|()| Frame::OK)?)
            }
            FunctionRequest::List { pattern, with_code } => self.list(pattern.as_deref(), *with_code)?,
            FunctionRequest::Statistics => Ok(self.statistics()),
            FunctionRequest::Dump => {
                let mut encoder = Encoder::default();
                for library in &self.catalog.libraries {
                    let source = self.execution.on_draft(|draft| draft.library_source(&library.name))?;
                    source.inspect(|source| encoder.library(source));
                }
                Ok(Frame::bulk(encoder.finish()))
            }
        };
        Ok(reply.unwrap_or_else(|error| Frame::error(error.to_string())))
    }

    /// Stores all of these libraries, or none. `exists` words the error for a name that is taken.
    fn load(&mut self, sources: Vec<Bytes>, policy: RestorePolicy, exists: impl Fn(&str) -> String) -> Answer<()> {
        let mut libraries = if policy == RestorePolicy::Flush { Vec::new() } else { self.catalog.libraries.clone() };
        let mut positions: HashMap<_, _> = libraries.iter().map(|library| library.name.clone()).zip(0..).collect();
        let mut added = BTreeMap::new();
        // As in Redis, loading the same source again resets its variables.
        self.vm.unload_libraries();
        for source in sources {
            let name = match library_name(&source).and_then(|name| check_source_len(&source).map(|()| name)) {
                Ok(name) => name,
                Err(error) => return Ok(Err(error)),
            };
            let position = *positions.entry(name.clone()).or_insert(libraries.len());
            let library = Library { name, id: library_id(&source), source_len: source.len() as u32, functions: vec![] };
            match libraries.get_mut(position) {
                Some(_) if policy != RestorePolicy::Replace => return Ok(Err(invalid(exists(&library.name)))),
                Some(replaced) => *replaced = library,
                None => libraries.push(library),
            }
            added.insert(position, source);
        }
        // Nothing is compiled if the libraries are too large even without their functions.
        LibrariesSize::of(&libraries)?;
        let kept = Vec::from_iter((0..libraries.len()).filter(|position| !added.contains_key(position)));
        let mut size = LibrariesSize::of(kept.iter().map(|position| &libraries[*position]))?;
        for (position, source) in &added {
            libraries[*position].functions = match self.register(source)? {
                Ok(functions) => functions,
                Err(error) => return Ok(Err(error)),
            };
            size.add(&libraries[*position])?;
        }
        // The libraries that stay come first, so that the error names the new function.
        let mut functions = kept.iter().chain(added.keys()).flat_map(|position| &libraries[*position].functions);
        let mut names = HashSet::new();
        if let Some(taken) = functions.find(|function| !names.insert(function.name.to_ascii_lowercase())) {
            return Ok(Err(invalid(format!("Function {} already exists", taken.name))));
        }
        let added = Vec::from_iter(added.into_iter().map(|(at, source)| (libraries[at].name.clone(), source)));
        self.execution.on_draft(|draft| draft.set_libraries(&libraries, &added)).map(Ok)
    }

    /// Runs the top level of a library, and returns what it registers.
    fn register(&mut self, source: &[u8]) -> Answer<Vec<Function>> {
        // Ends a long `FUNCTION RESTORE` once the round is cancelled.
        self.execution.environment.server()?;
        self.current_script.set(Some(library_id(source)));
        let _limit = self.current_script.limit_library();
        self.vm.set_memory_limit(self.execution.draft.memory());
        match self.vm.compile_library(source) {
            Ok(compiled) => self.vm.register(&compiled),
            Err(error) => Ok(Err(error)),
        }
    }

    fn list(&mut self, pattern: Option<&[u8]>, with_code: bool) -> Answer<Frame> {
        if pattern.is_some_and(|pattern| pattern.len() > MAX_PATTERN_LEN) {
            return Ok(Err(invalid(format!("a pattern may have at most {MAX_PATTERN_LEN} bytes"))));
        }
        let pattern = pattern.map(|pattern| Pattern::Glob(pattern.to_ascii_lowercase().into()));
        let (matcher, mut listed) = (pattern.as_ref().map(Pattern::matcher), Vec::new());
        for library in &self.catalog.libraries {
            if matcher.as_ref().is_some_and(|it| !it.matches(&library.name.as_bytes().to_ascii_lowercase())) {
                continue;
            }
            let mut fields = vec![
                ("library_name", Frame::bulk(library.name.clone())),
                ("engine", Frame::bulk("LUA")),
                ("functions", Frame::Array(library.functions.iter().map(describe).collect())),
            ];
            if with_code {
                let source = self.execution.on_draft(|draft| draft.library_source(&library.name))?;
                fields.push(("library_code", Frame::Bulk(source.unwrap_or_default())));
            }
            listed.push(map(fields));
        }
        Ok(Ok(Frame::Array(listed)))
    }

    /// This request has waited for its turn, so no script is running.
    fn statistics(&self) -> Frame {
        let counts = map([
            ("libraries_count", Frame::Integer(self.catalog.libraries.len() as i64)),
            ("functions_count", Frame::Integer(self.catalog.functions.len() as i64)),
        ]);
        map([("running_script", Frame::Null), ("engines", map([("LUA", counts)]))])
    }
}

fn map(fields: impl IntoIterator<Item = (&'static str, Frame)>) -> Frame {
    Frame::Map(fields.into_iter().map(|(name, value)| (Frame::bulk(name), value)).collect())
}

fn describe(function: &Function) -> Frame {
    map([
        ("name", Frame::bulk(function.name.clone())),
        ("description", function.description.clone().map_or(Frame::Null, Frame::bulk)),
        ("flags", Frame::Set(function.flags.iter().map(|flag| Frame::simple(flag.clone())).collect())),
    ])
}

/// Returns the sources in the payload of `FUNCTION RESTORE`.
fn sources_in(payload: &[u8]) -> Result<Vec<Bytes>, RequestError> {
    let limits = Limits { max_string_len: MAX_SOURCE_LEN, max_expanded_len: MAX_LIBRARIES_LEN as u64 };
    let sources = Payload::verify(payload).ok_or(invalid(Payload::INVALID))?.read_libraries(limits);
    Ok(sources.map_err(|error| invalid(error.to_string()))?.into_iter().map(Bytes::from).collect())
}
