// Gives the frames of compiled functions the absolute path of their source file, so that tracebacks show its lines.
//
// mypyc records a relative path, such as quorate/cluster/wire/rpc.py, and Python does not search for the source of an extension module.
// compiling.py therefore directs the library's calls of PyCode_NewEmpty to this function.

#undef PyCode_NewEmpty
#include <Python.h>
#include <dlfcn.h>

PyCodeObject *quorate_code_with_absolute_path(const char *source, const char *function, int line) {
    static char root[PATH_MAX];  // The folder that contains the package. The GIL protects it.
    Dl_info library;
    if (!root[0] && dladdr(root, &library) && strlen(library.dli_fname) < sizeof root) {
        const char *package = NULL;
        for (const char *found = library.dli_fname; (found = strstr(found, "/quorate/")); found++) {
            package = found;
        }
        if (package) {
            memcpy(root, library.dli_fname, package - library.dli_fname + 1);
        }
    }
    char path[2 * PATH_MAX];
    snprintf(path, sizeof path, "%s%s", root, source);
    return PyCode_NewEmpty(path, function, line);
}
