"""Clearing the frames of an exception harms no code that still runs."""

import traceback
import weakref

from leveret.tasks.support.frames import clear_frames


class Document:
    pass


def caught(document):
    try:
        raise LookupError  # noqa: TRY301 - so that it has a traceback
    except LookupError as error:
        return error


def test_a_finished_generator_is_cleared_but_a_suspended_one_goes_on():
    documents = weakref.WeakSet()

    def reader():
        documents.add(document := Document())
        yield caught(None)
        yield document

    finished = reader()
    suspended = reader()
    errors = [next(finished), next(suspended)]
    finished.close()

    clear_frames(errors)

    assert [next(suspended)] == list(documents)


def test_the_traceback_of_a_cleared_cause_is_still_printed():
    document = Document()
    reference = weakref.ref(document)
    error = ValueError()
    error.__cause__ = caught(document)
    error.__cause__.__cause__ = error
    del document
    text = traceback.format_exception(error)

    clear_frames([error])

    assert reference() is None
    assert text == traceback.format_exception(error)
