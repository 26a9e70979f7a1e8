// Makes compiled coroutines pass an exception to an awaitable as throw(exception).
//
// mypyc calls throw(type, exception, traceback), which is deprecated. If warnings are errors, the warning would replace the
// exception, even a cancellation. compiling.py therefore directs the library's calls of PyObject_CallFunctionObjArgs to this function.

#undef PyObject_CallFunctionObjArgs
#include <Python.h>
#include <stdarg.h>

static int is_throw(PyObject *callable) {
    PyObject *name = PyObject_GetAttrString(callable, "__name__");
    if (!name) {
        PyErr_Clear();
        return 0;
    }
    int is_equal = PyUnicode_Check(name) && PyUnicode_CompareWithASCIIString(name, "throw") == 0;
    Py_DECREF(name);
    return is_equal;
}

PyObject *quorate_call_without_deprecated_throw(PyObject *callable, ...) {
    va_list given;
    size_t count = 0;
    for (va_start(given, callable); va_arg(given, PyObject *); count++) {
    }
    va_end(given);

    PyObject *arguments[count + 1];
    va_start(given, callable);
    for (size_t index = 0; index < count; index++) {
        arguments[index] = va_arg(given, PyObject *);
    }
    va_end(given);

    if (count == 3 && PyExceptionInstance_Check(arguments[1]) && is_throw(callable)) {
        return PyObject_CallOneArg(callable, arguments[1]);
    }
    return PyObject_Vectorcall(callable, arguments, count, NULL);
}
